"""Each subcommand's output, exit code and effect on the queue, as seen from a shell.

The tests run processes that are connected by pipes. Each test has its own queue directory.
"""

import json
import os
import re
import signal
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from instruments import exhaustive
from mpqueue._core import semaphore
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.cli.commands.bench import report as bench_report
from mpqueue.reader import inspect

Run = Callable[..., "subprocess.CompletedProcess[bytes]"]
MPQUEUE = [sys.executable, "-P", "-m", "mpqueue"]


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "queue")


@pytest.fixture
def run(tmp_path: Path) -> Run:
    def run(
        *args: str, stdin: bytes = b"", code: int = 0, **environment: str
    ) -> subprocess.CompletedProcess[bytes]:
        done = run_cli(*args, stdin=stdin, cwd=tmp_path, env=environment)
        assert done.returncode == code, (args, done.stdout, done.stderr)
        return done

    return run


def bodies(path: str) -> list[bytes]:
    with inspect(path) as view:
        return [record.body for record in view.items()]


def corrupt_item(path: str, number: int) -> None:
    """Flip two bits in the body of the item at index `number`."""
    with inspect(path) as view:
        record = list(view.items())[number]
    with (Path(path) / layout.segment_name(record.generation)).open("r+b") as file:
        file.seek(record.offset + layout.FRAME_HEADER)
        byte = file.read(1)[0]
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 3]))


def test_put_and_get_preserve_line_order(run: Run, path: str) -> None:
    data = b"".join(b"line %d\n" % number for number in range(1000))
    assert run("put", path, stdin=data).stdout == b""
    assert run("get", path, "-n", "3").stdout == b"line 0\nline 1\nline 2\n"
    assert run("get", path).stdout == b"line 3\n"
    assert run("get", path, "-n", "all").stdout.count(b"\n") == 996
    assert run("get", path, code=1).stdout == b""
    run("get", path, "--timeout", "10ms", code=124)


def test_init_set_and_the_environment(run: Run, path: str) -> None:
    run("init", path, "--segment-size", "64K", "--capacity", "5", "--durability", "interval:50ms")
    with mpqueue.Queue(path) as queue:
        options = queue.options
    assert (options.segment_size, options.capacity) == (65536, 5)
    assert (options.durability, options.interval) == ("interval", 0.05)
    run("set", "capacity=none", "retain=10m", "ack-linger=1ms", MPQUEUE_PATH=path)
    with mpqueue.Queue(path) as queue:
        assert (queue.options.capacity, queue.options.retain) == (None, 600.0)
    assert b"segment_size" in run("set", path, "segment_size=1M", code=2).stderr
    assert b"OPTION=VALUE" in run("set", path, "nonsense=1", code=2).stderr
    assert run("init", path, "--durability", "sync", code=7).stderr
    other = path + "-2"
    run("put", other, stdin=b"x\n", MPQUEUE_DURABILITY="none", MPQUEUE_SEGMENT_SIZE="64K")
    with mpqueue.Queue(other) as queue:
        assert (queue.options.durability, queue.options.segment_size) == ("none", 65536)


def test_the_interval_in_a_policy_overrides_the_environment(run: Run, path: str) -> None:
    environment = {"MPQUEUE_DURABILITY": "interval", "MPQUEUE_INTERVAL": "10s"}
    run("init", path, "--durability", "interval:50ms", **environment)
    with mpqueue.Queue(path) as queue:
        assert queue.options.interval == 0.05


def test_json_lines_round_trip_with_headers_and_raw_bytes(run: Run, path: str) -> None:
    run("put", path, "--header", "from=test", "--header", "k=v=w", stdin=b"one\n")
    run("put", path, "--frame", "u32", stdin=struct.pack("<I", 3) + b"\xff\n\0")
    first, second = map(json.loads, run("get", path, "--jsonl", "-n", "2").stdout.splitlines())
    assert (first["body"], first["headers"]) == ("one", {"from": "test", "k": "v=w"})
    assert second["body_base64"] == "/woA"
    assert set(first) == {"seq", "id", "enqueued_at", "attempts", "headers", "body", "checksum"}
    lines = b"".join(json.dumps(value).encode() + b"\n" for value in (first, second))
    run("put", path, "--jsonl", stdin=lines)
    assert bodies(path) == [b"one", b"\xff\n\0"]
    out = run("get", path, "--frame", "u32", "-n", "all").stdout
    assert out == b"\3\0\0\0one\3\0\0\0\xff\n\0"


def test_a_file_is_one_item_and_null_separates(run: Run, path: str, tmp_path: Path) -> None:
    (tmp_path / "letter").write_bytes(b"dear\nall\0")
    run("put", path, "--file", "letter")
    run("put", path, "--null", stdin=b"a\nb\0c")
    assert bodies(path) == [b"dear\nall\0", b"a\nb", b"c"]
    assert run("get", path, "--null").stdout == b"dear\nall\0\0"
    assert run("get", path, "--null", "-n", "all").stdout == b"a\nb\0c\0"


def test_full_blocks_fails_or_drops(run: Run, path: str) -> None:
    run("init", path, "--capacity", "3")
    seqs = run("put", path, "--print-seq", stdin=b"1\n2\n").stdout.split()
    assert [int(seq) for seq in seqs] == [int(seqs[0]), int(seqs[0]) + 1]
    failed = run("put", path, "--on-full", "fail", stdin=b"3\n4\n", code=6)
    assert b"1 item was put before" in failed.stderr
    run("put", path, "--timeout", "10ms", stdin=b"5\n6\n", code=6)
    dropped = run("put", path, "--on-full", "drop", stdin=b"7\n8\n")
    assert b"dropped" in dropped.stderr
    assert len(bodies(path)) == 3
    with mpqueue.Queue(path) as queue:
        assert queue.stats().items_dropped >= 1


@pytest.mark.parametrize("print_seq", [[], ["--print-seq"]], ids=["quiet", "print"])
@pytest.mark.parametrize(
    ("options", "status", "full"),
    [(["--timeout", "1ms"], 6, 1), (["--on-full", "fail"], 6, 1), (["--on-full", "drop"], 0, 6)],
    ids=["timeout", "fail", "drop"],
)
def test_put_counts_each_item_that_finds_the_queue_full_once(
    path: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    print_seq: list[str],
    options: list[str],
    status: int,
    full: int,
) -> None:
    source = tmp_path / "input"
    source.write_bytes(b"".join(b"%d\n" % number for number in range(16)))
    with mpqueue.Queue(path, capacity=10) as queue, source.open() as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert main(["put", path, *options, *print_seq]) == status
        assert queue.stats().full == full
    assert bodies(path) == source.read_bytes().split()[:10]


def test_the_timeout_of_put_applies_to_each_item(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The consumer frees one slot for each call that waits, as a slow consumer would."""
    source, received = tmp_path / "input", []
    source.write_bytes(b"1\n2\n3\n4\n5\n6\n")

    def consume_during(name: str) -> None:
        original = getattr(mpqueue.Queue, name)

        def put(self: Any, body: Any, block: bool, timeout: Any = None, **options: Any) -> Any:
            if block and queue.full():
                with consumer.reserve() as item:
                    received.append(item.value)
            return original(self, body, block=block, timeout=timeout, **options)

        monkeypatch.setattr(mpqueue.Queue, name, put)

    with mpqueue.Queue(path, capacity=2) as queue, queue.consumer() as consumer:
        consume_during("put")
        consume_during("put_many")
        with source.open() as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            assert main(["put", path, "--timeout", "10ms"]) == 0
    assert received + bodies(path) == source.read_bytes().split()


def test_seal_rejects_puts_and_ends_get_follow(run: Run, path: str) -> None:
    run("put", path, stdin=b"a\nb\n")
    run("seal", path)
    run("put", path, stdin=b"c\n", code=3)
    assert run("get", path, "--follow").stdout == b"a\nb\n"
    run("get", path, code=3)
    run("seal", path, "--undo")
    run("put", path, stdin=b"c\n")
    assert bodies(path) == [b"c"]


def test_get_follow_prints_each_item_on_arrival(path: str) -> None:
    with mpqueue.Queue(path) as queue:
        follower = forked.Popen([*MPQUEUE, "get", path, "--follow"], stdout=subprocess.PIPE)
        assert follower.stdout is not None
        for number in range(5):
            queue.put(b"%d" % number)
            assert follower.stdout.readline() == b"%d\n" % number
        follower.send_signal(signal.SIGTERM)
        assert follower.wait() == 143
        follower.stdout.close()


def test_active_consumer_blocks_get_but_not_read_only_subcommands(run: Run, path: str) -> None:
    with mpqueue.Queue(path) as queue:
        queue.put_many([b"a", b"b"])
        with queue.consumer():
            assert run("get", path, code=4).stdout == b""
            assert len(run("peek", path).stdout.splitlines()) == 2
            assert json.loads(run("stats", path, "--json").stdout)["depth"] == 2
            assert run("verify", path).returncode == 0
            assert len(run("export", path).stdout.splitlines()) == 2
            run("destroy", path, "--yes", code=4)


def test_broken_pipe_leaves_items_in_the_queue(path: str) -> None:
    with mpqueue.Queue(path) as queue:
        queue.put_many([b"x" * 1000] * 1000)
    reading, writing = os.pipe()
    os.close(reading)
    done = forked.run([*MPQUEUE, "get", path, "-n", "all"], stdout=writing, stderr=subprocess.PIPE)
    os.close(writing)
    assert done.returncode == 141
    assert done.stderr == b""
    assert len(bodies(path)) == 1000


def test_peek_and_export_do_not_consume_items(run: Run, path: str) -> None:
    run("peek", path, code=7)
    run("put", path, stdin=b"a\nb\nc\n")
    shown = [
        json.loads(line) for line in run("peek", path, "-n", "2", "--json").stdout.splitlines()
    ]
    assert [value["body"] for value in shown] == ["a", "b"]
    start = str(shown[1]["seq"])
    exported = run("export", path, "--from", start).stdout.splitlines()
    assert [json.loads(line)["body"] for line in exported] == ["b", "c"]
    assert run("export", path, "--frame", "u32").stdout.count(b"\1\0\0\0") == 3
    assert len(bodies(path)) == 3


def test_stats_prints_text_and_json(run: Run, path: str) -> None:
    run("put", path, stdin=b"a\nb\n")
    text = run("stats", path, "--all").stdout.decode()
    assert "depth" in text
    assert "option durability" in text
    values = json.loads(run("stats", path, "--json").stdout)
    assert values["depth"] == 2
    assert values["options"]["durability"] == "group"
    assert values["sync_duration_seconds"]["count"] >= 1


def test_stats_shows_how_many_acked_items_were_dead_lettered(run: Run, path: str) -> None:
    with mpqueue.Queue(path) as queue, queue.consumer() as consumer:
        queue.put_many([b"a", b"b"])
        consumer.reserve().ack()
        consumer.reserve().dead_letter()
    assert b"2 acked (including 1 dead-lettered)" in run("stats", path).stdout


def test_purge_requires_yes_and_the_consumer_role(run: Run, path: str) -> None:
    with mpqueue.Queue(path) as queue:
        assert b"discarded 0 items" in run("purge", path).stderr
        queue.put(b"ready")
        queue.put(b"delayed", delay=3600)
        assert b"holds 2 items;" in run("purge", path, code=2).stderr
        with queue.consumer():
            run("purge", path, "--yes", code=4)
        assert len(queue) == 2
        assert b"discarded 2 items" in run("purge", path, "--yes").stderr
        assert len(queue) == 0


def test_destroy_requires_yes_for_a_nonempty_queue(run: Run, path: str) -> None:
    run("put", path, stdin=b"a\n")
    assert b"holds 1 item;" in run("destroy", path, code=2).stderr
    run("destroy", path, "--yes")
    assert not Path(path).exists()
    run("init", path)
    run("destroy", path)
    assert not Path(path).exists()


def test_corruption_is_reported_skipped_and_repaired(run: Run, path: str) -> None:
    run("put", path, stdin=b"0\na\nb\nc\nd\n")
    # The consumer saves the durable watermark, so the remaining items are known to be durable.
    assert run("get", path).stdout == b"0\n"
    corrupt_item(path, 1)
    report = json.loads(run("verify", path, "--deep", "--json", code=5).stdout)
    assert report["corrupt"]
    assert report["counts"]["corrupt"] == 1
    assert b"CORRUPT" in run("verify", path, "--deep", code=5).stdout
    assert len(run("export", path, code=5).stdout.splitlines()) == 3
    assert len(run("peek", path, "-n", "9", code=5).stdout.splitlines()) == 3
    dry = json.loads(run("repair", path, "--dry-run", "--json", code=5).stdout)
    assert dry["lost_items"] == 1
    run("verify", path, "--deep", code=5)
    assert json.loads(run("repair", path, "--json", code=5).stdout)["lost_items"] == 1
    run("verify", path, "--deep")
    assert run("repair", path).returncode == 0
    assert run("get", path, "-n", "all").stdout == b"a\nc\nd\n"
    assert b"lost" in run("doctor", path).stdout


def test_get_skips_and_reports_a_corrupt_item(run: Run, path: str) -> None:
    run("put", path, stdin=b"a\nb\nc\n")
    corrupt_item(path, 1)
    done = run("get", path, "-n", "all", code=5)
    assert done.stdout == b"a\nc\n"
    assert b"lost" in done.stderr
    run("get", path, code=1)


@pytest.mark.extended
@pytest.mark.parametrize("before", [1, 256, 260])
def test_a_counted_get_reports_corruption_without_taking_items(
    run: Run, path: str, before: int
) -> None:
    """`while jobs=$(mpqueue get -n 300 spool)` discards the output of a command that fails."""
    run("put", path, stdin=b"a\n" * before + b"b\nc\n")
    run("seal", path)
    corrupt_item(path, before)
    outputs = [run("get", path, "-n", "300", code=code).stdout for code in (0, 5, 0)]
    assert outputs == [b"a\n" * before, b"", b"c\n"]


def test_a_counted_get_leaves_corruption_that_arrives_during_its_wait(
    run: Run, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put_during_the_wait() -> bool:
        with mpqueue.Queue(path) as q:
            q.put_many([b"b", b"c"])
        corrupt_item(path, -2)
        return False

    run("put", path, stdin=b"a\n")
    with monkeypatch.context() as patch:
        patch.setattr("mpqueue.cli.support.stdout_pipe.reader_gone", put_during_the_wait)
        assert main(["get", path, "-n", "3", "--timeout", "1h"]) == 0
    assert [run("get", path, code=code).stdout for code in (5, 0)] == [b"", b"c\n"]


def test_leases_do_not_expire_while_a_counted_get_fills_its_batch(run: Run, path: str) -> None:
    bodies = [b"%d" % number for number in range(20)]
    with mpqueue.Queue(path, lease_timeout=1e-6) as q:
        q.put_many(bodies)
        assert run("get", path, "-n", "20").stdout.split() == bodies
        assert len(q) == 0


def test_a_counted_get_reports_a_separator_without_taking_items(run: Run, path: str) -> None:
    run("put", path, "--null", stdin=b"a\0b\nb\0c\0")
    assert [run("get", path, "-n", "3", code=code).stdout for code in (0, 2)] == [b"a\n", b""]
    assert run("get", path, "-n", "3", "--null").stdout == b"b\nb\0c\0"


def test_doctor_reports_findings_and_detects_corruption(run: Run, path: str) -> None:
    run("put", path, stdin=b"a\nb\nc\n")
    advice = json.loads(run("doctor", path, "--json").stdout)
    topics = {entry["topic"] for entry in advice["findings"]}
    assert {"filesystem", "semaphore", "members", "limits", "losses", "backlog", "disk"} <= topics
    assert not advice["corrupt"]
    meta = Path(path) / "meta"
    data = bytearray(meta.read_bytes())
    data[100] ^= 1
    meta.write_bytes(data)
    assert b"warning" in run("doctor", path).stdout


def test_doctor_warns_of_a_sticky_directory_only_if_the_queue_is_shared(
    run: Run, tmp_path: Path
) -> None:
    for mode in "600", "660":
        run("init", str(tmp_path / mode), "--mode", mode)
        (tmp_path / mode).chmod(0o1770)
        assert (b"sticky bit" in run("doctor", str(tmp_path / mode)).stdout) == (mode == "660")


def test_doctor_accepts_another_users_semaphore_only_if_the_queue_is_shared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    other = semaphore.Semaphore(name="/name", uid=os.geteuid() + 1)
    monkeypatch.setattr(semaphore, "inspect", lambda name: other)
    for mode in 0o600, 0o660:
        mpqueue.Queue(tmp_path / str(mode), mode=mode).close()
        main(["doctor", str(tmp_path / str(mode))])
        assert ("belongs to user" in capsys.readouterr().out) == (mode == 0o600)


def test_missing_queue_and_usage_errors(run: Run, path: str) -> None:
    for subcommand in ("get", "peek", "stats", "verify", "export", "doctor", "seal", "repair"):
        assert b"mpqueue: " in run(subcommand, path, code=7).stderr
    run("fly", code=2)
    run("get", code=2)
    run("put", path, "--header", "novalue", stdin=b"x\n", code=2)
    assert run("--version").stdout.startswith(b"mpqueue ")


def test_signal_interrupts_a_waiting_get(path: str) -> None:
    mpqueue.Queue(path).close()
    for number in (signal.SIGINT, signal.SIGTERM):
        waiting = forked.Popen(
            [*MPQUEUE, "get", path, "--follow"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        assert waiting.stdout is not None
        with mpqueue.Queue(path) as queue:
            queue.put(b"ready")
            assert waiting.stdout.readline() == b"ready\n"
            queue.join()  # A signal before the ack would leave the item for the next command.
        waiting.send_signal(number)
        assert waiting.communicate() == (b"", b"")
        assert waiting.returncode == 128 + number


@pytest.mark.crash
@pytest.mark.parametrize("durability", ["group", *exhaustive("none")])
def test_demo_loses_no_items_when_it_kills_workers(
    run: Run, tmp_path: Path, durability: str
) -> None:
    files = []
    for number in range(8):
        file = tmp_path / f"text-{number}"
        file.write_bytes(b"".join(b"%d %d\n" % (number, line) for line in range(2000)))
        files.append(str(file))
    args = ["demo", *files, "--durability", durability, "--batch", "7", "--json"]
    result: dict[str, Any] = json.loads(run(*args).stdout)
    assert result["lines"] == 16000
    assert (result["lost"], result["altered"]) == (0, 0)
    assert (result["killed_producers"], result["killed_consumers"]) == (1, 1)
    assert result["accepted"] == 16000
    assert result["delivered"] - result["checked_again"] == 16000 + result["put_twice"]
    table = run("demo", files[0], "--durability", durability).stdout
    assert b"nothing lost" in table


def test_bench_reports_throughput_and_latency(run: Run) -> None:
    args = ["bench", "--producers", "2", "--size", "100", "--seconds", "200ms", "--json"]
    result = json.loads(run(*args, "--durability", "none").stdout)
    assert result["put_items_per_second"] > 0
    assert result["through_items_per_second"] > 0
    assert result["put_max_us"] >= result["put_p50_us"]
    assert result["flush_us"] > 0
    assert "100-byte items, this machine handles" in result["verdict"][0]


BENCH_RESULT = {
    "put_items_per_second": 2000,
    "through_items_per_second": 1990,
    "size": 1000,
    "batch": 1,
    "producers": 2,
    "cpus": 8,
    "durability": "group",
    "put_p50_us": 900.0,
    "flush_us": 800.0,
    "load_before": 0.1,
    "filesystem": "ext4",
}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, r"2,000 .* before put returns. That is 172 million per day, or 172 GB"),
        (
            {"put_items_per_second": 2 * 10**7, "through_items_per_second": 2 * 10**7},
            "1,730 billion per day, or 1,730 TB",
        ),
        ({}, r"takes 800 us, .*The disk is the bottleneck.*--producers 8 or --batch 100"),
        ({"flush_us": 4000.0, "put_p50_us": 300.0}, "The disk is the bottleneck"),
        ({"durability": "sync"}, "disk is the bottleneck. Use --durability group"),
        ({"filesystem": "tmpfs"}, r"in memory only.*tmpfs is stored in memory.* use\.$"),
        ({"flush_us": 4.0, "put_p50_us": 1.0}, "suspiciously fast"),
        ({"durability": "none", "put_p50_us": 1.0}, r"not from power.*producers are the bottle"),
        ({"put_p50_us": 1.0, "cpus": 2}, "2 producers and a consumer share 2 CPUs"),
        ({"put_p50_us": 1.0, "put_items_per_second": 10**7}, "The consumer is the bottleneck"),
        ({"load_before": 9.5}, r"a load of 9.5 on 8 CPUs.* again when it is idle\."),
    ],
)
def test_bench_explains_its_results(changes: dict[str, object], expected: str) -> None:
    verdict = " ".join(bench_report.sentences({**BENCH_RESULT, **changes}))
    assert re.search(expected, verdict), verdict


def test_get_follow_exits_when_its_reader_closes_the_pipe(path: str) -> None:
    """The process must release the consumer role even though it has nothing more to write."""
    with mpqueue.Queue(path) as queue:
        queue.put(b"1")
        process = forked.Popen([*MPQUEUE, "get", path, "--follow"], stdout=subprocess.PIPE)
        assert process.stdout is not None
        assert process.stdout.readline() == b"1\n"
        process.stdout.close()
        assert process.wait() == 128 + signal.SIGPIPE
        with queue.consumer():
            pass


def test_get_waits_for_the_consumer_role(run: Run, path: str) -> None:
    with mpqueue.Queue(path) as queue:
        queue.put_many([b"1", b"2"])
        with queue.consumer() as consumer:
            stderr = run("get", path, code=4).stderr
            assert f"process {os.getpid()}".encode() in stderr
            assert b"--wait" in stderr
            later = forked.Popen([*MPQUEUE, "get", path, "--wait", "1h"], stdout=subprocess.PIPE)
            consumer.take()
        assert later.communicate()[0] == b"2\n"
        assert later.returncode == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"{", b"is not a JSON object"),
        (b"[1]", b"is not a JSON object"),
        (b"{}", b"needs exactly one of body and body_base64"),
        (b'{"body": "a", "body_base64": "YQ=="}', b"needs exactly one of body and body_base64"),
        (b'{"body": 1}', b"has a body that is not a string"),
        (b'{"body_base64": null}', b"has a body_base64 that is not a string"),
        (b'{"body_base64": "%%"}', b"has a body_base64 that is not valid base64"),
        (b'{"body": "\\ud800"}', b"has a body that is not valid Unicode"),
        (b'{"body": "a", "headers": 5}', b"headers must be an object"),
    ],
)
def test_invalid_json_line_is_reported_with_its_number(
    run: Run, path: str, line: bytes, why: bytes
) -> None:
    good = b'{"body": "before"}\n'
    stderr = run("put", path, "--jsonl", stdin=good + line + b"\n", code=2).stderr
    assert b"line 2 " in stderr
    assert why in stderr
    assert bodies(path) == [b"before"]


def test_stats_does_not_count_itself_as_a_member(run: Run, path: str) -> None:
    with mpqueue.Queue(path, mode=0o660) as queue:
        queue.put(b"1")
        shown = json.loads(run("stats", path, "--json").stdout)
        assert shown["members_alive"] == 1
        assert [member["pid"] for member in shown["attached"]] == [os.getpid()]
    shown = json.loads(run("stats", path, "--json").stdout)
    assert shown["members_alive"] == 0
    assert shown["attached"] == []
    lines = run("stats", path, "--all").stdout.decode().splitlines()
    assert [line.split()[-1] for line in lines if line.startswith("option mode")] == ["0660"]
    assert [line.split()[-1] for line in lines if line.startswith("option capacity")] == ["none"]


@pytest.mark.extended
@pytest.mark.parametrize("args", [["--help"], ["--version"], ["put", "--help"]])
def test_help_that_cannot_be_written_is_an_error(args: list[str]) -> None:
    with open("/dev/full", "wb") as full:
        done = forked.run([sys.executable, "-P", "-m", "mpqueue", *args], stdout=full)
    assert done.returncode == 74


# ---- headers ------------------------------------------------------------------------------------


def test_headers_are_shown_and_per_line_headers_take_precedence(run: Run, path: str) -> None:
    line = b'{"body": "x", "headers": {"a": "own", "c": "3"}}\n'
    run("put", path, "--jsonl", "--header", "a=1", "--header", "b=2", stdin=line)
    expected = {"a": "own", "b": "2", "c": "3"}
    assert repr(expected).replace("'a': 'own', ", "").encode()[1:] in run("peek", path).stdout
    for args in (("peek", path, "--jsonl"), ("export", path)):
        assert json.loads(run(*args).stdout)["headers"] == expected
    taken = run("get", path, "--jsonl").stdout
    run("put", path, "--jsonl", stdin=taken)
    assert json.loads(run("get", path, "--jsonl").stdout)["headers"] == expected


@pytest.mark.parametrize(
    ("args", "why"),
    [
        (["a=1", "a=2"], b"'a' is given twice"),
        (["a=" + "x" * 40_000, "b=" + "x" * 40_000], b"more than 61,440 bytes"),
        (["=1"], b"is not NAME=VALUE"),
    ],
)
def test_invalid_headers_are_rejected_before_the_queue_is_created(
    run: Run, path: str, args: list[str], why: bytes
) -> None:
    options = [arg for text in args for arg in ("--header", text)]
    done = run("put", path, *options, stdin=b"x\n", code=2)
    assert why in done.stderr
    assert not os.path.exists(path)
