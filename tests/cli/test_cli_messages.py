"""The CLI's messages and help texts are accurate and complete.

The tests compare the limits, names and numbers in the output with those of the library.
"""

import errno
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from forked_cli import run_cli
from mpqueue._model.options import FIXED
from mpqueue._util.linux import filesystem
from mpqueue._util.plural import count
from mpqueue.cli import SUBCOMMANDS, build_parser, main
from mpqueue.cli.commands import doctor
from mpqueue.cli.monitor import sampling, terminal
from mpqueue.cli.monitor.sampling import histogram_json
from mpqueue.cli.support import arguments, exit_codes, output, queues
from mpqueue.cli.support.output import describe_error


def _stats(path: str, capsys: pytest.CaptureFixture[str]) -> dict[str, object]:
    assert main(["stats", path, "--json"]) == 0
    found: dict[str, object] = json.loads(capsys.readouterr().out)
    return found


def test_read_only_user_gets_the_same_stats(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    q = open_queue(durability="none", capacity=10)
    q.put_many([b"a", b"b"])
    as_member = _stats(q.path, capsys)

    def refuse(path: str) -> mpqueue.Queue:
        raise PermissionError(errno.EACCES, "not for you")

    monkeypatch.setattr(queues, "open_raw", refuse)
    read_only = _stats(q.path, capsys)
    assert list(as_member) == list(read_only)
    assert as_member["options"] == read_only["options"]
    changing = {"members", "oldest_ready_age_seconds", "waits", "lock_waits"}
    assert {name for name in as_member if as_member[name] != read_only[name]} <= changing


def test_histogram_keys_are_the_exact_bucket_bounds() -> None:
    histogram = mpqueue.Histogram(
        bounds=mpqueue._model.stats.SYNC_BOUNDS, counts=(0,) * 20, count=0, sum=0
    )
    keys = list(histogram_json(histogram)["buckets"])
    assert [float(key) for key in keys] == [*mpqueue._model.stats.SYNC_BOUNDS, float("inf")]
    assert "1.048576" in keys


def test_long_error_is_wrapped_rather_than_truncated(tmp_path: Path) -> None:
    path = tmp_path / ("long" * 40)
    snapshot = sampling.try_snapshot(str(path))
    text = "\n".join(terminal.report([sampling.change(snapshot, snapshot)]))
    assert max(map(len, text.splitlines())) <= 100
    whole = re.sub(r"\s+", "", text)
    assert re.sub(r"\s+", "", snapshot.error) in whole
    assert whole.startswith(str(path))


@pytest.mark.parametrize("subcommand", SUBCOMMANDS)
def test_description_preserves_the_capitalization_of_the_summary(subcommand: str) -> None:
    """Names such as Prometheus and HTTP must not be lowercased."""
    parser = build_parser([subcommand])
    choices = parser._subparsers._group_actions[0].choices  # type: ignore[union-attr]
    description = dict(choices or {})[subcommand].description  # type: ignore[arg-type]
    assert description[1:] == f"{SUBCOMMANDS[subcommand]}."[1:]
    assert description[0].isupper()


BOUNDS: dict[str, tuple[object, ...]] = {
    "segment_size": ("64K", "1G", 65535, (1 << 30) + 4096, 65537),
    "max_segments": ("4 to 8192", 3, 8193),
    "keep_segments": ("0 to 64", 65),
    "capacity": ("1 or more", 0),
    "max_bytes": ("64 or more", 63),
    "max_item": ("1 to 2G", 0, (2 << 30) + 1),
    "interval_items": ("1 to 4294967295", 0, 1 << 32),
    "interval": ("above 0", 0),
    "max_members": ("1 to 65536", 0, 65537),
    "key_window": ("1 to 4194304", 0, 4194305),
    "lease_timeout": ("above 0", 0),
    "max_attempts": ("1 to 65535", 0, 65536),
    "backoff": ("after each failure", (-1,)),
    "backoff_jitter": ("0 to 1", -0.1, 1.1),
    "dead_retain": ("above 0", 0),
}


@pytest.mark.parametrize("name", BOUNDS)
def test_help_states_the_range_of_each_option(name: str, tmp_path: Path) -> None:
    text = arguments.OPTIONS[name][1]
    for entry in BOUNDS[name]:
        if isinstance(entry, str):
            assert entry in text
        else:
            given: dict[str, object] = {name: entry}
            with pytest.raises(ValueError, match=name):
                mpqueue.Queue(tmp_path / "queue", **given)  # type: ignore[arg-type]
    inside = {"max_segments": 8192, "keep_segments": 64, "max_bytes": 64, "max_item": 2 << 30}
    inside |= {"interval_items": (1 << 32) - 1, "max_attempts": 65535}
    if name in inside:
        with mpqueue.Queue(tmp_path / "queue", segment_size=1 << 16) as q:
            q.set_options(**{name: inside[name]})
        mpqueue.destroy(tmp_path / "queue")


def test_set_lists_the_options_that_can_be_changed(
    open_queue: OpenQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    q = open_queue()
    now = dict(vars(q.options))
    for name, value in now.items():
        if name in FIXED:
            with pytest.raises(ValueError, match="fixed"):
                q.set_options(**{name: value})
        else:
            q.set_options(**{name: value})
    for arg in ("foo=1", "capacity"):
        assert main(["set", q.path, arg]) == exit_codes.USAGE
        listed = capsys.readouterr().err.rpartition(": ")[2].strip().split(", ")
        assert sorted(listed) == sorted(set(now) - set(FIXED))


@pytest.mark.parametrize("key_window", [None, 100_000])
def test_doctor_and_stats_report_the_same_disk_usage(
    open_queue: OpenQueue, key_window: int | None
) -> None:
    q = open_queue(durability="none", key_window=key_window)
    q.put(b"x", key=None if key_window is None else b"key")
    message = next(entry.text for entry in doctor.examine(q.path) if entry.topic == "disk")
    assert f"the queue uses {output.human_bytes(q.stats().disk_bytes)} " in message


def _advice(path: str) -> dict[str, tuple[str, str]]:
    return {entry.topic: (entry.level, entry.text) for entry in doctor.examine(path)}


def test_doctor_does_not_blame_the_consumer_for_delayed_items(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue()
    q.put(b"x", delay=3600)
    monkeypatch.setattr(doctor, "_MAX_AGE_S", 0)
    with q.consumer():
        assert _advice(q.path)["consumer"][0] == "ok"


def test_doctor_reports_in_flight_items_and_a_slow_consumer(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delitem(doctor._LIMITATIONS, "overlay")  # The tests may run in a container.
    q = open_queue(capacity=10)
    q.put_many([b"x"] * 3)
    with q.consumer() as consumer:
        item = consumer.reserve()
        monkeypatch.setattr(doctor, "_MAX_AGE_S", 3600)
        level, text = _advice(q.path)["consumer"]
        assert (level, text.endswith("and has 1 item in flight")) == ("ok", True)
        main(["doctor", q.path])
        assert capsys.readouterr().out.splitlines()[-1] == "no problems found"
        monkeypatch.setattr(doctor, "_MAX_AGE_S", 0)
        found = _advice(q.path)
        assert "it is too slow or stuck" in found["consumer"][1]
        assert "the oldest is " in found["backlog"][1]
        main(["doctor", q.path])
        assert capsys.readouterr().out.splitlines()[-1] == "warnings: backlog, consumer"
        item.ack()


@pytest.mark.parametrize(
    ("number", "text"), [(0, "0 items were"), (1, "1 item was"), (2, "2 items were")]
)
def test_count_uses_the_singular_for_one(number: int, text: str) -> None:
    assert count(number, "item", "were") == text
    assert count(number, "item") == text.rpartition(" ")[0]


def _hard_coded_plurals(text: str) -> list[str]:
    """Find format strings in which a plural noun follows a placeholder that could be 1."""
    return re.findall(r"\{[^{}]+\} (?:items|letters|segments|handles|records|findings)\b", text)


def test_no_message_has_a_hard_coded_plural() -> None:
    root = Path(mpqueue.__file__).parent
    assert _hard_coded_plurals('f"{lost} items were"')
    for path in root.rglob("*.py"):
        assert not _hard_coded_plurals(path.read_text()), path


def test_os_error_names_the_path_given_by_the_user(
    tmp_path: Path, open_queue: OpenQueue, capfd: pytest.CaptureFixture[str]
) -> None:
    q = open_queue(durability="none")
    q.put(b"x")
    missing = str(tmp_path / "nodir" / "file")
    for args in (["logd", q.path, "--file", missing], ["metrics", q.path, "--textfile", missing]):
        assert main(args) == exit_codes.IO_ERROR
        assert f"No such file or directory: '{missing}'" in capfd.readouterr().err
    with open("/dev/full", "wb") as full:
        done = forked.run(
            [sys.executable, "-P", "-m", "mpqueue", "get", q.path],
            stdout=full,
            stderr=subprocess.PIPE,
        )
    assert done.returncode == exit_codes.IO_ERROR
    assert done.stderr.startswith(b"mpqueue: stdout: No space left on device (no item was lost")
    assert len(q) == 1


def test_error_for_an_oversized_line_suggests_remedies(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    q = open_queue(durability="none", max_item=1000)
    done = forked.run(
        [sys.executable, "-P", "-m", "mpqueue", "put", q.path],
        input=b"x" * (2 << 20),
        capture_output=True,
    )
    assert done.returncode == exit_codes.USAGE
    for arg in (b"max_item (1000)", b"--frame", b"--file", b"mpqueue set"):
        assert arg in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("policy", "code", "message"),
    [
        (["fail"], exit_codes.FULL, b"1 item was put before stopping"),
        (["drop"], exit_codes.OK, b"2 items were dropped"),
        (["block", "--timeout", "1ms"], exit_codes.FULL, b"1 item was put before stopping"),
        (["fail", "--timeout", "1ms"], exit_codes.FULL, b"1 item was put before stopping"),
        (["drop", "--timeout", "1ms"], exit_codes.OK, b"2 items were dropped"),
    ],
    ids=["fail", "drop", "block with timeout", "fail with timeout", "drop with timeout"],
)
def test_put_fills_the_remaining_capacity(
    open_queue: OpenQueue, policy: list[str], code: int, message: bytes
) -> None:
    q = open_queue(durability="none", capacity=3)
    q.put_many([b"a", b"b"])
    done = forked.run(
        [sys.executable, "-P", "-m", "mpqueue", "put", q.path, "--on-full", *policy],
        input=b"1\n2\n3\n",
        capture_output=True,
    )
    assert (done.returncode, len(q)) == (code, 3), done.stderr
    assert message in done.stderr


@pytest.mark.parametrize(
    "args",
    [
        ["put", "PATH", "--file", __file__, "--lines"],
        ["put", "PATH", "--file", __file__, "--frame", "u32"],
        ["logd", "PATH", "--file", "log", "--backups", "3"],
        ["metrics", "PATH", "--listen", "0", "--openmetrics"],
    ],
    ids=lambda args: " ".join([args[0], *args[-2:]]),
)
def test_an_option_without_effect_is_refused(tmp_path: Path, args: list[str]) -> None:
    path = tmp_path / "queue"
    assert main([str(path) if arg == "PATH" else arg for arg in args]) == exit_codes.USAGE
    assert not path.exists()


def test_none_on_the_command_line_overrides_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MPQUEUE_CAPACITY", "5")
    assert main(["init", str(tmp_path / "q"), "--capacity", "none"]) == 0
    with mpqueue.inspect(tmp_path / "q") as view:
        assert view.options["capacity"] is None


def test_the_filesystem_of_a_relative_path_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("/proc")
    assert filesystem(Path(".")) == "proc"


@pytest.mark.extended
@pytest.mark.parametrize("command", ["put", "import"])
@pytest.mark.parametrize("invalid", [b"x\n", b'{"body": "x"}\n'])
@pytest.mark.parametrize("valid", [0, 1])
def test_invalid_input_mentions_earlier_items_only_if_there_are_any(
    spool: Path, command: str, invalid: bytes, valid: int
) -> None:
    mpqueue.Queue(spool, codec="json").close()
    done = run_cli(command, spool, "--jsonl", stdin=b'{"body": "1"}\n' * valid + invalid)
    assert (done.returncode, b"before it were processed" in done.stderr) == (2, bool(valid))


@pytest.mark.parametrize("header", [[], ["--header", "a=b"]])
@pytest.mark.parametrize(
    "last", [b"no key\n", b"c:" + bytes(200) + b"\n", b"c:\nd:\n"], ids=["key", "size", "full"]
)
def test_put_reports_duplicates_if_it_stops_early(
    spool: Path, last: bytes, header: list[str]
) -> None:
    with mpqueue.Queue(spool, key_window=9, max_item=100, capacity=3) as q:
        q.put(b"first", key="a")
        options = "--key-from", ":", "--on-full", "fail", *header
        done = run_cli("put", spool, *options, stdin=b"a:\nb:\nb:\n" + last)
        assert done.returncode != 0
        assert f"{count(len(q) - 1, 'item', 'were')} put before stopping".encode() in done.stderr
    assert b"2 items were skipped" in done.stderr
    assert b"before it were put" not in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("words", [("stats", "spool"), ("work", "/spool", "builtins:print")])
def test_a_deleted_working_directory_is_reported(tmp_path: Path, words: tuple[str, ...]) -> None:
    (release := tmp_path / "release").mkdir()
    script = f"import os, mpqueue.cli; os.rmdir(os.getcwd()); mpqueue.cli.main({words})"
    done = forked.run([sys.executable, "-c", script], cwd=release, capture_output=True)
    assert b"the working directory was deleted" in done.stderr


def test_a_lack_of_descriptors_is_not_attributed_to_stdout() -> None:
    assert "stdout" not in describe_error(OSError(errno.EMFILE, os.strerror(errno.EMFILE)))


@pytest.mark.extended
def test_no_file_is_read_with_the_default_encoding(open_queue: OpenQueue) -> None:
    strict = [sys.executable, "-Xwarn_default_encoding", "-Werror"]
    subprocess.run([*strict, "-m", "mpqueue", "verify", open_queue().path], check=True)


@pytest.mark.parametrize(
    ("change", "undo"),
    [
        ("durability=interval", "durability=group"),
        ("max_item=1K", f"max_item={64 << 20}"),
        ("durability=sync", None),
        ("capacity=5", None),
    ],
)
def test_set_warns_if_programs_may_be_refused(
    open_queue: OpenQueue, capsys: pytest.CaptureFixture[str], change: str, undo: str | None
) -> None:
    q = open_queue()
    assert main(["set", q.path, change]) == 0
    text = capsys.readouterr().err
    assert f"`mpqueue set {q.path} {undo}`" in text if undo else not text


@pytest.mark.parametrize("bodies", [[], [b"no newline"], [b"one\ntwo"]])
def test_import_recognizes_a_full_export(
    open_queue: OpenQueue, tmp_path: Path, bodies: list[bytes]
) -> None:
    (q := open_queue()).put_many(bodies)
    exported = run_cli("export", q.path, "--frame", "full").stdout
    done = run_cli("import", tmp_path / "copy", stdin=exported)
    assert done.returncode == exit_codes.USAGE
    assert b"read it with `mpqueue import --frame full`" in done.stderr


def test_too_many_open_files_has_a_remedy() -> None:
    assert "`ulimit -n`" in describe_error(OSError(errno.EMFILE, "cat: Too many open files"))


def test_an_oversized_frame_is_reported_with_the_real_max_item(open_queue: OpenQueue) -> None:
    q = open_queue(max_item=1000)
    done = run_cli("import", q.path, "--frame", "full", stdin=b"\xff" * 8, text=True)
    assert done.returncode == 2
    assert "more than max_item (1000); check that the input matches --frame full" in done.stderr


def test_import_reports_the_items_that_a_full_export_left_out(tmp_path: Path) -> None:
    with mpqueue.Queue(source := tmp_path / "source", segment_size=1 << 16) as q:
        q.put_many([b"corrupt", b"intact"], atomic=False)
    for segment in source.glob("segment-*"):
        segment.write_bytes(segment.read_bytes().replace(b"corrupt", b"CORRUPT"))
    exported = run_cli("export", source, "--frame", "full")
    done = run_cli("import", tmp_path / "copy", "--frame", "full", stdin=exported.stdout, text=True)
    assert (exported.returncode, done.returncode) == (5, 2)
    assert "an export of 2 items, but 1 item was read" in done.stderr
    assert run_cli("get", tmp_path / "copy", "-n", "all").stdout == b"intact\n"
