"""Two mpqueue commands that are connected by a Unix socket, as in ksh, lose and change nothing."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue.cli import main
from mpqueue.cli.support import socket_pipeline

MPQUEUE = [sys.executable, "-P", "-m", "mpqueue"]


def connect(source: list[str], target: list[str]) -> tuple[int, bytes]:
    """Run `source | target` over a socket, and return the exit status and stderr of `target`."""
    reading, writing = socket.socketpair()
    with (
        reading,  # Keep this end open until both commands have exited, as Node.js does.
        forked.Popen([*MPQUEUE, *source], stdout=writing.fileno()),
        forked.Popen([*MPQUEUE, *target], stdin=reading.fileno(), stderr=subprocess.PIPE) as put,
    ):
        writing.close()
        errors = put.communicate()[1]
    return put.returncode, errors


@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        ("get -n all --null", "put"),
        ("get -n all --jsonl", "import"),
        ("export", "put"),
        ("exec --until-empty --raw -- cat", "put"),
        ("work builtins:print --until-empty", "put"),
    ],
)
@pytest.mark.extended
def test_the_output_of_another_command_is_refused(tmp_path: Path, writer: str, reader: str) -> None:
    (source, *options), (target, *arguments) = writer.split(), reader.split()
    with mpqueue.Queue(tmp_path / "a") as a, mpqueue.Queue(tmp_path / "b") as b:
        a.put_many([b"one", b"two"])
        code, errors = connect([source, a.path, *options], [target, b.path, *arguments])
        assert (code, len(a), len(b)) == (2, 2, 0)
    assert b"sh -c" in errors


@pytest.mark.extended
def test_a_refusal_creates_no_queue_with_the_wrong_codec(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "a", codec="json") as a:
        a.put({"n": 1})
        code, _ = connect(["get", a.path, "--frame=u32"], ["put", f"{tmp_path}/b", "--frame=u32"])
        assert (code, len(a), (tmp_path / "b").exists()) == (2, 1, False)


@pytest.mark.extended
def test_a_decrypted_listing_is_not_stored(tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    (keys := tmp_path / "keys").touch(0o600)
    keys.write_text(f"1 {os.urandom(32).hex()}\n")
    source = [str(tmp_path / "a"), "--key-file", str(keys)]
    forked.run([*MPQUEUE, "put", *source], input=b"secret\n", check=True)
    with mpqueue.Queue(tmp_path / "plain") as plain:
        assert (connect(["peek", *source], ["put", plain.path])[0], len(plain)) == (2, 0)


def test_the_output_of_another_program_is_stored_and_flushed_before_it_is_consumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading, writing = socket.socketpair()
    with mpqueue.Queue(tmp_path / "a", durability="interval") as queue, reading, writing:
        writing.sendall(b"one\ntwo\n")
        writing.close()
        flushes = []

        def flush(_: mpqueue.Queue) -> None:
            flushes.append((len(queue), reading.recv(99, socket.MSG_PEEK)))

        monkeypatch.setattr(mpqueue.Queue, "flush", flush)
        monkeypatch.setattr(sys, "stdin", reading)
        assert main(["put", queue.path]) == 0
    assert flushes == [(2, b"one\ntwo\n")]


def test_a_default_timeout_does_not_make_the_socket_nonblocking() -> None:
    reading, writing = socket.socketpair()
    with reading, writing:
        socket.setdefaulttimeout(5)
        try:
            socket_pipeline.announce_writer(writing.fileno())
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(writing.fileno())
