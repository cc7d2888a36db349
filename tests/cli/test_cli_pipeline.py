"""`put` and `import` leave input in the pipe until it is stored, so `get` cannot ack it early."""

import fcntl
import os
import select
import shlex
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import forked
import mpqueue
from instruments import exhaustive
from mpqueue.cli import main
from mpqueue.cli.formats import framing
from mpqueue.cli.support import stdin_pipe
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.reader import inspect

MPQUEUE = [sys.executable, "-P", "-m", "mpqueue"]
BODIES = [b"first", b"x" * 100_000, b"last"]  # The second item is larger than a pipe's buffer.


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "options", "code"),
    [
        ("put --lines --on-full fail", {"capacity": 1}, 6),
        ("import --jsonl", {"max_item": 99_999}, 2),
        ("put --frame=u32", {"max_item": 99_999}, 2),
    ],
)
def test_a_refused_item_stays_in_the_source_queue(
    tmp_path: Path, command: str, options: dict[str, Any], code: int
) -> None:
    name, form, *rest = command.split()
    with mpqueue.Queue(tmp_path / "a") as a, mpqueue.Queue(tmp_path / "b", **options) as b:
        a.put_many(BODIES)
        reading, writing = os.pipe()
        with (
            forked.Popen([*MPQUEUE, "get", a.path, "-n", "all", form], stdout=writing) as get,
            forked.Popen([*MPQUEUE, name, b.path, form, *rest], stdin=reading) as put,
        ):
            os.close(reading)
            os.close(writing)
        left = [[item.body for item in q.consumer().drain(ack="on_read")] for q in (b, a)]
    assert left == [BODIES[:1], BODIES[1:]]
    assert (get.returncode, put.returncode) == (141, code)


def test_input_is_not_discarded_if_another_process_reads_the_pipe() -> None:
    reading, writing = os.pipe()
    with open(reading, "rb", 0) as other, open(writing, "wb", 0) as writer:
        writer.write(b"one\n")
        batches = framing.read_batches(reading, "lines")
        next(batches)
        writer.write(b"two\n")
        assert other.read(4) == b"one\n"
        with pytest.raises(UsageError, match="another process"):
            next(batches)
        assert other.read(4) == b"two\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("form", "command"),
    [
        ("--frame=u32", "import"),
        pytest.param("--null", "put --jsonl", marks=pytest.mark.exhaustive),
        ("--null", "put"),
        pytest.param("--frame=u32", "put --null", marks=pytest.mark.exhaustive),
        pytest.param("--lines", "put --file /dev/stdin", marks=pytest.mark.exhaustive),
        pytest.param("--jsonl", "import --skip 1:unchecked", marks=pytest.mark.exhaustive),
        ("--jsonl", "put --jsonl"),
    ],
)
def test_a_mistaken_option_loses_nothing(tmp_path: Path, form: str, command: str) -> None:
    name, *options = command.split()
    with (
        mpqueue.Queue(tmp_path / "a", key_window=8) as a,
        mpqueue.Queue(tmp_path / "b", key_window=8) as b,
    ):
        a.put_many([b"{}", b"{}"], keys=["1", "2"])
        arguments = [*MPQUEUE, "get", a.path, "-n", "all", form]
        with forked.Popen(arguments, stdout=subprocess.PIPE) as get:
            put = forked.run([*MPQUEUE, name, b.path, *options], stdin=get.stdout, check=False)
        assert (put.returncode, len(a), len(b)) == (2, 2, 0)


@pytest.mark.extended
def test_only_put_refuses_a_single_item_with_several_lines(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "a") as a, mpqueue.Queue(tmp_path / "b") as b:
        a.put(b"one\ntwo")
        with forked.Popen([*MPQUEUE, "get", a.path], stdout=subprocess.PIPE) as get:
            put = forked.run([*MPQUEUE, "put", b.path], stdin=get.stdout, check=False)
        assert (put.returncode, len(a), len(b)) == (2, 1, 0)
        assert subprocess.check_output([*MPQUEUE, "get", a.path]) == b"one\ntwo\n"


@pytest.mark.extended
def test_exec_with_pipefail_keeps_an_item_if_the_filter_or_put_fails(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "a") as a, mpqueue.Queue(tmp_path / "b", max_item=8) as b:
        a.put_many([b"pass", b"filtered", b"passes but is too long"])
        script = f"grep pass | {shlex.join([*MPQUEUE, 'put', str(b.path)])}"
        command = [*MPQUEUE, "exec", a.path, "--until-empty", "--max-attempts", "1", "--"]
        done = forked.run([*command, "bash", "-o", "pipefail", "-c", script], check=False)
        assert done.returncode == 9
        assert [item.body for item in b.consumer().drain(ack="on_read")] == [b"pass"]
    with inspect(tmp_path / "a" / "dead") as dead:
        assert [item.body for item in dead.items()] == [b"filtered", b"passes but is too long"]


def test_a_killed_get_leaves_no_fragment_in_the_pipe(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "a") as a:
        a.put(BODIES[1])
        with forked.Popen([*MPQUEUE, "get", a.path], stdout=subprocess.PIPE) as get:
            select.select([get.stdout], [], [])
            get.kill()
            get.wait()
            assert (get.communicate()[0], len(a)) == (BODIES[1] + b"\n", 1)


def test_a_pipe_from_a_queue_into_itself_ends(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"1", b"2", b"3"])
        with forked.Popen([*MPQUEUE, "put", q.path], stdin=subprocess.PIPE) as put:
            forked.run([*MPQUEUE, "get", q.path, "-n", "all"], stdout=put.stdin, timeout=60)
        assert (len(q), q.stats().items_enqueued) == (3, 6)


def test_put_does_not_discard_a_deduplication_key(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool, key_window=100) as q:
        q.put(b"pay", key="order-17")
        argv = [*MPQUEUE, "put", str(tmp_path / "new"), "--jsonl"]
        with forked.Popen(argv, stdin=subprocess.PIPE) as put:
            forked.run([*MPQUEUE, "get", q.path, "--jsonl"], stdout=put.stdin)
        assert (put.returncode, len(q)) == (2, 1)


@pytest.mark.parametrize(
    ("form", "data"), [("lines", b"one\ntwo\nsecond"), ("u32", b"\3\0\0\0one\3\0\0\0two")]
)
def test_an_incomplete_item_stays_in_the_pipe(
    monkeypatch: pytest.MonkeyPatch, form: str, data: bytes
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    cut = data.index(b"wo")
    reading, writing = os.pipe()
    with open(reading, "rb", 0) as reader, open(writing, "wb", 0) as writer:
        writer.write(data[:cut])
        batches = framing.read_batches(reading, form)
        assert [entry.body for entry in next(batches)] == [b"one"]
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(stdin_pipe._Pipe, "peek_beyond", interrupt)
            next(batches)
        writer.write(data[cut:])
        writer.close()
        bodies = [entry.body for batch in framing.read_batches(reading, form) for entry in batch]
        assert bodies == [b"two", b"second"][: 1 + (form == "lines")]
        assert reader.read() == b""


@pytest.mark.parametrize("capacity", [4096, 65536])
@pytest.mark.parametrize(("size", "step"), [(2_500_000, 2049), (600, 1)])
def test_an_incomplete_item_does_not_block_the_writer(
    tmp_path: Path, capacity: int, size: int, step: int
) -> None:
    def write() -> None:
        # Each splice uses a buffer of its own, so the pipe fills up below its capacity in bytes.
        with open(writing, "wb"), file.open("rb") as source:
            while os.splice(source.fileno(), writing, step):
                pass

    (file := tmp_path / "input").write_bytes(b"x" * size + b"\nlast")
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, capacity)
    with ThreadPoolExecutor() as threads, open(reading, "rb"):
        threads.submit(write)
        bodies = [entry.body for batch in framing.read_batches(reading, "lines") for entry in batch]
    assert bodies == [b"x" * size, b"last"]


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_input_that_arrives_in_packets_is_read_completely(kind: str) -> None:
    if kind == "pipe":
        reading, writing = os.pipe2(os.O_DIRECT)
    else:
        reading, writing = map(socket.socket.detach, socket.socketpair(type=socket.SOCK_SEQPACKET))
    with open(reading, "rb"), open(writing, "wb", 0) as writer:
        writer.write(b"one\n")
        writer.write(b"two\nth")
        batches = framing.read_batches(reading, "lines")
        bodies = [entry.body for entry in next(batches)]
        writer.write(b"ree\nfo")
        writer.write(b"ur")
        writer.close()
        bodies += [entry.body for batch in batches for entry in batch]
    assert bodies == [b"one", b"two", b"three", b"four"]


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_SEQPACKET])
def test_an_empty_message_does_not_end_the_input(kind: int) -> None:
    reading, writing = socket.socketpair(type=kind)
    with reading, writing:
        for message in (b"", b"one\n", b"", b"", b"two\n"):
            writing.send(message)
        if kind == socket.SOCK_SEQPACKET:
            writing.close()
        bodies = []
        for batch in framing.read_batches(reading.fileno(), "lines"):
            bodies += [entry.body for entry in batch]
            if len(bodies) == 2:
                reading.shutdown(socket.SHUT_RD)  # A datagram socket has no other end of file.
    assert bodies == [b"one", b"two"]


def get_into(source: list[str], target: list[str]) -> int:
    return pipe_into(["get", "-n", "all", *source], target)


def pipe_into(source: list[str], target: list[str]) -> int:
    """Pipe one subcommand into another, and return the exit status of the second."""
    reading, writing = os.pipe()
    with (
        forked.Popen([*MPQUEUE, *source], stdout=writing),
        forked.Popen([*MPQUEUE, *target], stdin=reading) as put,
    ):
        os.close(reading)
        os.close(writing)
    return put.returncode


@pytest.mark.extended
@pytest.mark.parametrize(("name", "form"), [("put", "--lines"), ("import", "--frame=u32")])
def test_headers_are_not_discarded(tmp_path: Path, name: str, form: str) -> None:
    with mpqueue.Queue(tmp_path / "a") as a, mpqueue.Queue(tmp_path / "b") as b:
        a.put(b"one")
        a.put(b"two", headers={"tenant": "7"})
        assert (get_into([a.path, form], [name, b.path, form]), len(a)) == (2, 1)
        assert (get_into([a.path, "--jsonl"], ["import", b.path]), len(a)) == (0, 0)
        assert [item.headers for item in b.consumer().drain(ack="on_read")] == [{}, {"tenant": "7"}]


@pytest.mark.extended
def test_decrypted_items_are_stored_as_plaintext_only_on_request(tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    (keys := tmp_path / "keys").touch(0o600)
    keys.write_text(f"1 {os.urandom(32).hex()}\n")
    a, b = ([str(tmp_path / name), "--key-file", str(keys)] for name in "ab")
    forked.run([*MPQUEUE, "put", *a], input=b"secret\n", check=True)
    with mpqueue.Queue(tmp_path / "plain") as plain:
        assert (get_into(a, ["put", plain.path]), len(plain)) == (2, 0)
        assert get_into(a, ["put", *b]) == 0
        assert (get_into([*b, "--allow-plaintext"], ["put", plain.path]), len(plain)) == (0, 1)


@pytest.mark.parametrize("reader", ["put", *exhaustive("import")])
@pytest.mark.parametrize("job", ["exec -- cat", "work sys:stdout.buffer.write -j1"])
@pytest.mark.extended
def test_the_output_of_encrypted_jobs_is_stored_as_plaintext_only_on_request(
    tmp_path: Path, job: str, reader: str
) -> None:
    pytest.importorskip("cryptography")
    (keys := tmp_path / "keys").touch(0o600)
    keys.write_text(f"1 {os.urandom(32).hex()}\n")
    source = ["--key-file", str(keys), str(tmp_path / "source")]
    forked.run([*MPQUEUE, "put", *source], input=b'{"body": "secret"}\n', check=True)
    name, *rest = job.split()
    with mpqueue.Queue(tmp_path / "plain") as plain:
        for options, expected in [([], (2, 0)), (["--allow-plaintext"], (0, 1))]:
            writer = [name, "--until-empty", *options, *source, *rest]
            assert (pipe_into(writer, [reader, plain.path]), len(plain)) == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    ("writer", "reader", "durability"),
    [
        ("get a --jsonl", "import", "interval"),
        ("get a", "put", "none"),
        ("exec a --until-empty -- cat", "put", "none"),
        ("export a", "import", "none"),
    ],
)
def test_the_destination_is_flushed_before_the_source_acks(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    writer: str,
    reader: str,
    durability: Any,
) -> None:
    monkeypatch.chdir(tmp_path)
    with mpqueue.Queue("a") as a, mpqueue.Queue("b", durability=durability) as b:
        a.put(b"item")
        flushes = []
        monkeypatch.setattr(mpqueue.Queue, "flush", lambda _: flushes.append((len(a), len(b))))
        reading, writing = os.pipe()
        command = [*MPQUEUE, *writer.split()]
        with forked.Popen(command, stdout=writing, cwd=tmp_path), open(reading) as stdin:
            os.close(writing)
            monkeypatch.setattr(sys, "stdin", stdin)
            assert main([reader, "b"]) == 0
    assert flushes == ([] if writer == "export a" else [(1, 1)])


@pytest.mark.extended
@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_input_from_the_network_follows_the_durability_policy(tmp_path: Path, kind: int) -> None:
    with (
        mpqueue.Queue(tmp_path / "b", durability="interval") as b,
        socket.socket(type=kind) as stdin,
        mock.patch.object(mpqueue.Queue, "flush") as flush,
    ):
        stdin_pipe.flush_before_ack(stdin.fileno(), b)
        flush.assert_not_called()
