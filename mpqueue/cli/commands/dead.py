"""`mpqueue dead`: dead letters: list and show them, put them back, drop them."""

from __future__ import annotations

import argparse
import base64
import json
import os
import time
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Any

from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.exceptions import CodecError, Full

if TYPE_CHECKING:
    import mpqueue
    from mpqueue._core.dead_letters import DeadLetter

_ACTIONS = ("list", "show", "retry", "drop")


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    parser.add_argument(
        "action",
        metavar="ACTION",
        choices=_ACTIONS,
        help="list (a line for each), show (everything about some), retry (put some "
        "back into the queue, as the items that they were) or drop (remove some for good)",
    )
    arguments.add_path(parser)
    parser.add_argument("seqs", metavar="SEQ", nargs="*", type=arguments.seq, help="of these only")
    parser.add_argument("--reason", metavar="TEXT", help="those with this reason only")
    parser.add_argument(
        "-n",
        dest="count",
        metavar="N",
        type=arguments.positive_int,
        help="at most N, the first ones",
    )
    parser.add_argument("--all", action="store_true", help="retry, drop: all of them")
    parser.add_argument(
        "--older", metavar="T", type=arguments.duration, help="drop: those older than this"
    )
    keep = arguments.int_range(0, arguments.COUNT_MAX)
    parser.add_argument("--keep", metavar="N", type=keep, help="drop: all but the newest N")
    parser.add_argument("--json", action="store_true", help="one JSON object a line; or the count")
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Exit code 1 when no letter was concerned, 8 when one that is shown cannot be decrypted."""
    stands_in = os.environ.get("MPQUEUE_PATH")
    if stands_in and args.path != stands_in and args.path.isdecimal():
        args.path, args.seqs = stands_in, [int(args.path), *args.seqs]
    if args.action != "drop" and (args.older is not None or args.keep is not None):
        raise exit_codes.UsageError(f"dead {args.action}: --older and --keep are of drop")
    return {"list": _list, "show": _show, "retry": _retry, "drop": _drop}[args.action](args)


class _Choice:
    """Those that are asked for; which of the seqs nobody has is said at the end."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._seqs = set(args.seqs)
        self._reason = args.reason
        self._missing = set() if args.count is not None else set(args.seqs)

    def __call__(self, letter: DeadLetter) -> bool:
        self._missing.discard(letter.seq)
        return (not self._seqs or letter.seq in self._seqs) and (
            self._reason is None or letter.reason == self._reason
        )

    def or_all(self) -> _Choice | None:
        """None, which is faster, where all are."""
        return self if self._seqs or self._reason is not None else None

    def exit_code(self, code: int) -> int:
        """Report the requested seqs that do not exist, which turn success into exit code 1."""
        for seq in sorted(self._missing):
            output.report(f"there is no dead letter {seq}")
        return code or (exit_codes.EMPTY if self._missing else exit_codes.OK)


def _each(args: argparse.Namespace, show: Callable[[DeadLetter], None]) -> int:
    """Shows those that are asked for, read from the files: nothing is joined."""
    from mpqueue._core.dead_letters import letters_of
    from mpqueue.reader import inspect

    choice = _Choice(args)
    code = exit_codes.EMPTY
    with inspect(args.path) as view:
        decryptor = key_file.reader(view, args.key_file)
        dead = view.path / "dead"
        if not (dead / "meta").exists():
            return choice.exit_code(code)
    cipher = None if decryptor is None else decryptor.fields
    with inspect(dead) as view:
        for letter in islice(filter(choice, letters_of(view, cipher)), args.count):
            try:
                body = key_file.decrypted_body(letter, decryptor)
            except CodecError as error:
                output.report(str(error))
                code = exit_codes.UNDECODABLE
                continue
            show(type(letter)(**{**vars(letter), "body": body}))
            code = exit_codes.OK if code == exit_codes.EMPTY else code
    return choice.exit_code(code)


def _list(args: argparse.Namespace) -> int:
    return _each(args, _print_json if args.json else _print_line)


def _show(args: argparse.Namespace) -> int:
    return _each(args, _print_json if args.json else _print_all)


def _print_json(letter: DeadLetter) -> None:
    print(json.dumps(_as_json(letter)))


def _print_line(letter: DeadLetter) -> None:
    age = output.human_time(max(0.0, time.time() - letter.dead_at))
    body = letter.body[:40].decode("utf-8", "backslashreplace")
    failure = f"  {letter.last_failure[:60]!r}" if letter.last_failure else ""
    print(
        f"{letter.seq}  {age} ago  item {output.item_name(letter.id)}  "
        f"{count(letter.attempts, 'attempt')}  {letter.reason[:40]!r}{failure}  {body!r}"
    )


def _print_all(letter: DeadLetter) -> None:
    """With an empty line behind it."""
    rows: dict[str, Any] = {}
    for name, value in _as_json(letter).items():
        rows[name] = "-" if value is None else value
        if name.endswith("_at") and value is not None:
            rows[name] = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(value))
    output.print_table([(name, output.printable(str(value))) for name, value in rows.items()])
    print()


def _open(args: argparse.Namespace) -> mpqueue.Queue[bytes]:
    """Moving dead letters requires no key, but selecting them by reason does."""
    if args.key_file is None and args.reason is None:
        return arguments.open_queue(args.path)
    return key_file.open_queue(args.path, args.key_file)


def _retry(args: argparse.Namespace) -> int:
    _check_chosen(args, bool(args.seqs or args.reason is not None or args.all or args.count))
    choice = _Choice(args)
    with _open(args) as queue:
        before = len(queue.dead)
        try:
            number = queue.dead.redrive(choice.or_all(), limit=args.count)
        except Full:
            output.report(f"the queue is full; {len(queue.dead)} of {before} dead letters remain")
            raise
    return choice.exit_code(_report(args, "put back", number))


def _drop(args: argparse.Namespace) -> int:
    by_age = args.older is not None or args.keep is not None
    by_choice = bool(args.seqs or args.reason is not None or args.all or args.count)
    _check_chosen(args, by_age or by_choice)
    if by_age and by_choice:
        raise exit_codes.UsageError(
            "dead drop: --older and --keep cannot be combined with SEQ, --reason, -n or --all; "
            "use one kind of selection"
        )
    choice = _Choice(args)
    with _open(args) as queue:
        if by_age:
            number = queue.dead.sweep(older=args.older, keep=args.keep)
        else:
            number = queue.dead.drop(choice.or_all(), limit=args.count)
    return choice.exit_code(_report(args, "dropped", number))


def _check_chosen(args: argparse.Namespace, chosen: bool) -> None:
    if not chosen:
        raise exit_codes.UsageError(f"dead {args.action}: say which: SEQ..., --reason, -n or --all")


def _report(args: argparse.Namespace, what: str, number: int) -> int:
    if args.json:
        output.print_json({what.replace(" ", "_"): number})
    else:
        output.report(f"{number} {what}")
    return exit_codes.OK if number else exit_codes.EMPTY


def _as_json(letter: DeadLetter) -> dict[str, Any]:
    """All fields; a body that is not UTF-8 becomes body_base64."""
    value = dict(vars(letter))
    body = letter.body
    del value["body"]
    try:
        value["body"] = body.decode()
    except UnicodeDecodeError:
        value["body_base64"] = base64.b64encode(body).decode()
    return value
