"""`mpqueue stats`: print a queue's statistics without taking the consumer role."""

import argparse
import dataclasses
import errno
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import mpqueue
from mpqueue._util.display import human_time
from mpqueue._util.plural import count
from mpqueue.cli.monitor import sampling
from mpqueue.cli.support import arguments, exit_codes, output, queues, render
from mpqueue.reader import inspect
from mpqueue.reader.stats import read_floor, read_members, read_stats

EXAMPLES = """\
mpqueue stats spool
mpqueue stats spool --all
mpqueue stats spool --json | jq .depth
mpqueue stats spool --html spool.html
"""

_MEMBER_COUNTERS = {
    "full": "queue full",
    "items_dropped": "dropped",
    "flushes": "flushes",
    "lock_waits": "lock waits",
}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--all", action="store_true", help="also list every counter, option and attached process"
    )
    form.add_argument("--json", action="store_true", help="print all statistics as JSON")
    form.add_argument(
        "--html",
        metavar="FILE",
        help="write an HTML report to FILE atomically; each run adds a point to its depth chart",
    )


def run(args: argparse.Namespace) -> int:
    """Print the statistics or write the HTML report.

    To print the statistics, this command opens the queue, which runs recovery if necessary. For the
    HTML report, or if it lacks write access, it only reads the queue's files.
    """
    if args.html is not None:
        from mpqueue.cli.monitor import history, html

        now = sampling.snapshot(args.path)
        page = html.page(now, history.read(args.html, now.uuid))
        output.replace_file(args.html, page, html.SIGNATURE)
        return exit_codes.OK
    try:
        stats, document = _read_attached(args.path)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise
        stats, document = _read_files(args.path, error)
    if args.json:
        output.print_json(document)
    elif stats is None:
        render.print_table([*_details(document)])
    else:
        render.print_table([*_summary(stats, sampling.count_dead_letters(args.path))])
        if args.all:
            print()
            render.print_table([*_details(document)])
    return exit_codes.OK


def _summary(stats: mpqueue.Stats, dead_letters: int | None) -> Iterator[tuple[str, str]]:
    size, age = output.human_bytes, stats.oldest_ready_age_seconds
    yield "status", "; ".join(sampling.alerts(stats)) or "ok"
    yield "depth", f"{stats.depth:,} ({size(stats.backlog_bytes)} of {size(stats.capacity_bytes)})"
    yield "  ready", f"{stats.ready_items:,}"
    yield "  in flight", f"{stats.reserved_items:,}"
    yield "  delayed", f"{stats.delayed_items:,}"
    yield "dead letters", sampling.format_count(dead_letters)
    yield "oldest item", human_time(age) if age else "-"
    totals = f"{stats.items_enqueued:,} enqueued, {stats.items_acked:,} acked"
    if stats.dead_items:
        totals += f" (including {stats.dead_items:,} dead-lettered)"
    yield "totals", f"{totals}, {stats.items_redelivered:,} redelivered, {stats.lost_items:,} lost"
    yield "durability", f"{stats.durability}, {stats.unsynced_items:,} unflushed"
    yield "disk usage", size(stats.disk_bytes)


def _details(document: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    for name, value in document.items():
        if name == "sync_duration_seconds":
            yield "flushes", value["count"]
            yield "flush_seconds", round(value["sum"], 3)
        elif name == "options":
            yield from ((f"option {key}", _format_option(key, value[key])) for key in value)
        elif name == "attached":
            yield from ((f"member {member['pid']}", _format_member(member)) for member in value)
        elif "bytes" in name and isinstance(value, int):
            yield name, f"{value} ({output.human_bytes(value)})"
        else:
            yield name, value


def _format_option(name: str, value: object) -> object:
    if name == "mode":
        return f"{value:04o}"
    return "none" if value is None else value


def _format_member(member: Mapping[str, Any]) -> str:
    fields = [
        output.printable(member["command"]),
        "consumer" if member["consumer"] else "producer",
        "alive" if member["alive"] else "dead",
        f"put {count(member['items_enqueued'], 'item')}",
    ]
    fields += [f"{text} {member[key]}" for key, text in _MEMBER_COUNTERS.items() if member[key]]
    return ", ".join(fields)


def _document(
    stats: mpqueue.Stats, options: Mapping[str, Any], members: Iterable[mpqueue.Member]
) -> dict[str, Any]:
    attached = [vars(member) for member in members]
    return {**sampling.stats_json(stats), "options": dict(options), "attached": attached}


def _read_attached(path: str) -> tuple[mpqueue.Stats | None, dict[str, Any]]:
    """Open the queue, which recovers it if necessary, and return its Stats and JSON document."""
    with queues.open_raw(path) as queue:
        members, stats = queue.members(), queue.stats()
        # Leave this command's own handle out of the list of members. The handle is not in the list
        # if the member table is full.
        others = [member for member in members if member.incarnation != queue._incarnation]
        alive = stats.members_alive - (len(members) - len(others))
        stats = dataclasses.replace(stats, members_alive=alive)
        return stats, _document(stats, vars(queue.options), others)


def _read_files(path: str, open_error: OSError) -> tuple[mpqueue.Stats | None, dict[str, Any]]:
    """Return the queue's Stats and the JSON document to print, using only read access.

    If the queue awaits recovery, the Stats is None and the items are counted by scanning.
    `open_error`, the reason why the queue could not be opened, is then reported on stderr.
    """
    with inspect(path) as view:
        stats = read_stats(view)
        if stats is not None:
            return stats, _document(stats, view.options, read_members(view))
        output.report(f"cannot recover the queue ({open_error}); counting the items in its files")
        return None, {
            **view.counters,
            **view.counts()._asdict(),
            "floor": read_floor(view),
            "options": dict(view.options),
            "attached": [],
        }
