"""Pipelines between queues do not split, drop, expose or block items."""

import json
import os
import select
import shlex
import signal
import subprocess
import time
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from instruments import exhaustive
from mpqueue._util import linux
from mpqueue.cli.support import pipe_format
from test_cli_pipeline import MPQUEUE, pipe_into


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def fill(*values: object, **options: object) -> None:
    with mpqueue.Queue("a", **options) as queue:
        queue.put_many(values)


def pipe(line: str) -> int:
    return pipe_into(*map(shlex.split, line.replace("exec", "exec --until-empty").split("|")))


def bodies(path: str) -> list[bytes]:
    with mpqueue.inspect(path) as view:
        return [item.body for item in view.items()]


@pytest.mark.parametrize(
    "line",
    [
        "exec a --raw -- gzip | put b",
        "exec a --frame u32 -- cat | put b",
        "exec a --null -- cat | put b",
        "exec a --batch 5 -- cat | put b --null",
        "export a | put b",
    ],
)
@pytest.mark.extended
def test_a_different_format_must_be_declared(line: str) -> None:
    fill(b"1", b"2")
    assert (pipe(line), bodies("b")) == (2, [])
    pipe("exec a --null --output lines -- xargs -0 echo | put b")
    assert bodies("b") == [b"1", b"2"]


@pytest.mark.parametrize(
    "job", ["exec a -- cat", "exec a --batch 9 -- cat", *exhaustive("work a jobs:run -j1")]
)
@pytest.mark.extended
def test_only_the_job_with_rejected_output_is_dead_lettered(job: str) -> None:
    Path("jobs.py").write_text("def run(value): print(value.decode())")
    fill(b"1", b"x", b"3")
    mpqueue.Queue("b", codec="json").close()
    name, *rest = job.split()
    for _ in range(3):
        with forked.Popen([*MPQUEUE, "put", "b"], stdin=subprocess.PIPE) as put:
            while not pipe_format.reader_format(put.stdin.fileno()):
                time.sleep(0.001)
            argv = [*MPQUEUE, name, "--until-empty", "--max-attempts=2", *rest]
            forked.run(argv, stdout=put.stdin)
    assert (bodies("a"), bodies("a/dead"), set(bodies("b"))) == ([], [b"x"], {b"1", b"3"})


def exec_into(*reader: str) -> None:
    """Pipe jobs that have one attempt into a subcommand that is already reading."""
    with forked.Popen([*MPQUEUE, *reader], stdin=subprocess.PIPE) as put:
        while not pipe_format.reader_format(put.stdin.fileno()):
            time.sleep(0.001)
        argv = [*MPQUEUE, "exec", "a", "--until-empty", "--max-attempts=1", "--", "cat"]
        forked.run(argv, stdout=put.stdin)


@pytest.mark.extended
@pytest.mark.parametrize("sealed", [False, True])
def test_a_full_or_sealed_destination_costs_no_attempt(sealed: bool) -> None:
    fill(b"1")
    with mpqueue.Queue("b", capacity=1) as queue:
        queue.put(b"0")
        if sealed:
            queue.seal()
    exec_into("put", "b", "--on-full=fail")
    assert bodies("a") == [b"1"]


def test_a_batch_that_does_not_fit_is_explained() -> None:
    fill(b"1", b"2")
    mpqueue.Queue("b", capacity=1).close()
    argv = [*MPQUEUE, "exec", "a", "--until-empty", "--batch=2", "--", "cat"]
    with forked.Popen(argv, stdout=subprocess.PIPE) as jobs:
        argv = [*MPQUEUE, "put", "b", "--on-full=fail"]
        put = forked.run(argv, stdin=jobs.stdout, stderr=subprocess.PIPE)
    assert (put.returncode, bodies("a")) == (6, [b"1", b"2"])
    assert b"smaller --batch" in put.stderr


def test_the_first_output_is_sent_alone() -> None:
    fill(b"echo 1", b"echo 2", b"true", b"echo >go")
    os.mkfifo("go")
    reading, writing = os.pipe()
    with open(writing, "wb") as stdout:
        pipe_format.announce_reader(reading, "lines")
        with forked.Popen([*MPQUEUE, "exec", "a", "--until-empty", "--", "sh"], stdout=stdout):
            Path("go").read_text()
            data = os.read(reading, 100)
            os.close(reading)
    assert data == b"1\n"


@pytest.mark.parametrize(("size", "left"), [(2, 0), (1 << 16, 1)], ids=["short", "fills the pipe"])
def test_output_is_acked_if_its_reader_exits_at_once(size: int, left: int) -> None:
    """The reader acts like `head`. After a full pipe, it could also have been a killed `put`."""
    fill(b"x" * (size - 1))
    reading, writing = os.pipe()
    argv = [*MPQUEUE, "exec", "a", "--until-empty", "--", "cat"]
    with forked.Popen(argv, stdout=writing) as process:
        os.close(writing)
        while linux.unread_bytes(reading) < size:
            assert process.poll() is None
            os.sched_yield()
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        assert len(os.read(reading, size)) == size
        os.close(reading)
        process.send_signal(signal.SIGCONT)
    assert len(bodies("a")) == left


def test_a_killed_reader_costs_no_attempt() -> None:
    fill(b"1")
    reading, writing = os.pipe()
    argv = [*MPQUEUE, "exec", "a", "--until-empty", "--max-attempts=1", "--", "cat"]
    with open(writing, "wb") as stdout:
        pipe_format.announce_reader(reading, "lines")
        with forked.Popen(argv, stdout=stdout):
            select.select([reading], [], [])
            os.close(reading)
    assert bodies("a") == [b"1"]


@pytest.mark.extended
@pytest.mark.parametrize("reader", ["put b", "put b --jsonl", "import b"])
def test_oversized_or_malformed_output_costs_an_attempt(reader: str) -> None:
    fill(b"x" * 2000)
    mpqueue.Queue("b", max_item=1024).close()
    exec_into(*reader.split())
    assert (bodies("a"), len(bodies("a/dead"))) == ([], 1)


@pytest.mark.parametrize(
    ("data", "warns"),
    [(b"1\n2", True), (b"1\n2\n", False), (b"1", False), (b"1" * 8192, True)],
    ids=["second line", "terminated", "only line", "interrupted write"],
)
def test_an_unterminated_last_line_is_stored(data: bytes, warns: bool) -> None:
    done = forked.run([*MPQUEUE, "put", "b"], input=data, stderr=subprocess.PIPE)
    assert (b"may be truncated" in done.stderr, bodies("b")) == (warns, data.split())


@pytest.mark.each_value
@pytest.mark.parametrize("source", ["cat input |", "<input"])
def test_a_truncated_line_does_not_use_up_its_key(source: str) -> None:
    mpqueue.Queue("b", key_window=10).close()
    command = f"{source} {shlex.join([*MPQUEUE, 'put', 'b', '--key-from', ':'])}"
    for data, status in (b"a:1\nb:12", 2), (b"a:1\nb:1234\n", 0), (b"c:5", 0):
        Path("input").write_bytes(data)
        assert subprocess.run(command, shell=True, check=False).returncode == status
    assert bodies("b") == [b"a:1", b"b:1234", b"c:5"]


@pytest.mark.extended
def test_an_empty_move_does_not_choose_the_codec() -> None:
    for values in [], [1]:
        fill(*values, codec="json")
        assert pipe("get a -n all --jsonl | import b") == 0
    with mpqueue.Queue("b") as queue:
        assert queue.options.codec == "json"


@pytest.mark.parametrize("command", ["peek a", "dead show a --all"])
@pytest.mark.extended
def test_decrypted_output_is_stored_only_on_request(command: str) -> None:
    pytest.importorskip("cryptography")
    Path("key").touch(0o600)
    Path("key").write_text("1 " + "ab" * 32)
    run_cli("put", "a", "--key-file=key", stdin=b"secret\n")
    if "dead" in command:
        run_cli("exec", "a", "--key-file=key", "--until-empty", "--max-attempts=1", "--", "false")
    assert (pipe(f"{command} --key-file key | put b"), bodies("b")) == (2, [])
    assert pipe(f"{command} --key-file key --allow-plaintext | put b") == 0


@pytest.mark.extended
def test_purged_items_can_be_imported_again() -> None:
    with mpqueue.Queue("a", key_window=8) as queue:
        queue.put(b"1")
        queue.put(b"2", key="key")
    pipe("export a | import b")
    run_cli("purge", "b", "--yes")
    os.unlink("b/control")  # This forces a recovery.
    for source in "export a", "get a -n all --jsonl":
        pipe(f"{source} | import b")
        assert bodies("b") == [b"1", b"2"]


def test_edited_copies_are_separate_items() -> None:
    fill(b"1")
    line = json.loads(run_cli("export", "a").stdout)
    edits = [{}, {}, {"due_at": time.time() + 3600}, {"body": "2"}, {"body": "2"}]
    for _ in range(2):
        run_cli("import", "b", stdin="\n".join(json.dumps(line | each) for each in edits).encode())
        assert sorted(bodies("b")) == [b"1", b"1", b"2", b"2"]


def test_a_move_reports_delayed_items_and_does_not_advise_skip() -> None:
    with mpqueue.Queue("a") as queue, mpqueue.Queue("b"):
        queue.put(b"1")
        queue.put(b"2", delay=3600)
    done = run_cli("get", "a", "-n", "all", "--jsonl")
    assert b"1 delayed item is still queued" in done.stderr
    assert b"--skip" not in run_cli("import", "b", stdin=done.stdout).stderr


def test_a_background_process_keeps_its_stderr() -> None:
    fill(b"1")
    os.mkfifo("go")
    job = "cat; (cat go; echo late >&2) >/dev/null &"
    argv = [*MPQUEUE, "exec", "a", "--until-empty", "--", "sh", "-c", job]
    with forked.Popen(argv, stderr=subprocess.PIPE) as process:
        process.wait()
        Path("go").write_text("")
        assert process.stderr.read().endswith(b"late\n")


@pytest.mark.parametrize("writer", ["get a -n all --jsonl", "exec a --jsonl -- cat"])
@pytest.mark.parametrize("codec", ["bytes", "json"])
@pytest.mark.extended
def test_moving_an_item_does_not_use_up_an_attempt(writer: str, codec: str) -> None:
    fill(b"1", b"2", codec=codec, raw=True)
    with mpqueue.Queue("a") as queue, queue.consumer() as consumer:
        consumer.reserve().nack()
    assert pipe(f"{writer} | import b") == 0
    with mpqueue.Queue("b") as queue, queue.consumer() as consumer:
        assert [consumer.take().attempts for _ in range(2)] == [2, 1]


@pytest.mark.extended
def test_moving_an_encrypted_item_does_not_use_up_an_attempt() -> None:
    pytest.importorskip("cryptography")
    Path("keys").write_text("1 " + "ab" * 32)
    fill(b"1", codec=mpqueue.codecs.Aes("bytes", key_file="keys"))
    writer = "exec a --key-file keys --jsonl --until-empty -- cat"
    assert pipe(f"{writer} | import b --key-file keys") == 0
    with mpqueue.inspect("b") as view:
        assert [item.attempts for item in view.items()] == [0]


@pytest.mark.parametrize(("last", "stored"), [(b"tw", [b"one"]), (b"", [b"one", b"other"])])
def test_an_item_that_get_did_not_finish_is_not_stored(last: bytes, stored: list[bytes]) -> None:
    """This process acts as `get`, and then as the next command in `(get; printf other) | put`."""
    command = [*MPQUEUE, "put", "b", "--print-seq"]
    with forked.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as put:
        pipe_format.announce(writing := put.stdin.fileno(), "lines")
        os.write(writing, b"one\n" + last)
        put.stdout.readline()
        os.close(os.dup(writing))  # Closing any descriptor of the pipe releases the announcement.
        put.communicate(b"other")
    assert (put.returncode, bodies("b")) == (2 if last else 0, stored)


def test_put_splits_a_binary_file_only_on_request() -> None:
    def put(arguments: str) -> int:
        return forked.shell(f"{shlex.join(MPQUEUE)} put {arguments} <data").returncode

    Path("data").write_bytes(data := b"\x1f\x8b\0one\ntwo\nthree")
    assert (put("a"), bodies("a")) == (2, [])
    assert (put("b --file /dev/stdin"), bodies("b")) == (0, [data])
    assert (put("c --lines"), bodies("c")) == (0, data.split(b"\n"))
    # A pipe may carry items that `get` has already acked, so its data must not be refused.
    assert b"warning: the binary input" in run_cli("put", "d", stdin=data).stderr
    assert bodies("d") == data.split(b"\n")
