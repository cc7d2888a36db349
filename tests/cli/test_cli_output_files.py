"""Output is durable or has been read before items are acked, and it harms no other file."""

import os
import select
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import RunPython
from forked_cli import run_cli
from mpqueue import codecs
from mpqueue.cli import main
from mpqueue.cli.support import exit_codes, output

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("command", ["get", "export"])
def test_a_failed_sync_is_reported_and_acks_nothing(
    spool: Path, tmp_path: Path, run_python: RunPython, command: str
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"job")
        run_python(
            f"""
            import errno, os
            from mpqueue.cli import main
            def fail(fd):
                assert os.fstat(fd).st_size > 0
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            os.fsync = fail
            os.dup2(os.open({str(tmp_path / "out")!r}, os.O_WRONLY | os.O_CREAT), 1)
            assert main([{command!r}, {str(spool)!r}]) == 74
            """
        )
        assert len(queue) == 1


@pytest.mark.parametrize(("mode", "named"), [("w+", True), ("w", False), ("w+", False)])
def test_nothing_is_acked_into_a_file_that_was_deleted(
    spool: Path, tmp_path: Path, mode: str, named: bool
) -> None:
    argv = [sys.executable, "-m", "mpqueue", "exec", spool, "--until-empty", "--"]
    with mpqueue.Queue(spool) as queue, (tmp_path / "out").open(mode) as out:
        queue.put(b"job")
        if not named:
            os.unlink(out.name)
        done = forked.run([*argv, "sh", "-c", "rm -f out; cat"], stdout=out, cwd=tmp_path)
        temporary = out.readable() and not named
        assert (done.returncode, len(queue)) == ((0, 0) if temporary else (74, 1))


@pytest.mark.parametrize("job", [["exec", "--", "cat"], ["work", "subprocess:check_call", "-j1"]])
def test_a_full_device_dead_letters_nothing(spool: Path, tmp_path: Path, job: list[str]) -> None:
    argv = [sys.executable, "-m", "mpqueue", job[0], "--until-empty", spool, *job[1:]]
    with mpqueue.Queue(spool, max_attempts=1) as queue, open("/dev/full", "wb") as out:
        queue.put(b"echo")
        done = forked.run(argv, stdout=out, cwd=tmp_path)
        assert (done.returncode, len(queue), len(queue.dead)) == (74, 1, 0)


def test_stderr_does_not_overwrite_the_output(spool: Path, tmp_path: Path) -> None:
    argv = [sys.executable, "-m", "mpqueue", "exec", spool, "--until-empty", "--", "cat"]
    path = tmp_path / "out"
    with mpqueue.Queue(spool) as queue, path.open("w") as out, path.open("w") as errors:
        queue.put(b"job")
        forked.run(argv, stdout=out, stderr=errors, cwd=tmp_path, check=True)
    assert path.read_text().startswith("job\n")


def test_a_symbolic_link_is_refused(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    with pytest.raises(exit_codes.UsageError, match="symbolic link"):
        output.replace_file(str(tmp_path / "link"), "text", b"")
    assert (tmp_path / "link").is_symlink()


@pytest.mark.parametrize("name", ["meta", "dead", "corrupt", "cursor-new", "destroyed"])
def test_output_cannot_take_a_name_that_the_queue_needs(spool: Path, name: str) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"job")
        assert main(["logd", str(spool), "--file", str(spool / name), "--until-empty"]) == 74
        assert main(["forward", str(spool), f"file:{spool / name}", "--check"]) == 74
        assert len(queue) == 1


@pytest.mark.parametrize(
    ("kind", "reads", "left"),
    [
        ("pipe", [], 3),
        ("pipe", [4, 3], 2),
        ("pipe", [8192], 2),  # As in `head -1`.
        ("pipe", [4, 4, 4], 0),
        ("socket", [8192, 3], 2),
        ("socket", [4, 4, 4], 0),
    ],
)
def test_get_acks_only_the_items_that_were_read(
    spool: Path, kind: str, reads: list[int], left: int
) -> None:
    with mpqueue.Queue(spool, max_attempts=1) as queue:
        queue.put_many([b"one", b"two", b"end"])
        command = [sys.executable, "-P", "-m", "mpqueue", "get", str(spool), "-n", "3"]
        ours, theirs = os.pipe() if kind == "pipe" else [s.detach() for s in socket.socketpair()]
        with forked.Popen(command, stdout=theirs) as get, open(ours, "rb", 0) as reader:
            os.close(theirs)
            for size in reads:
                assert len(reader.read(size)) == min(size, 4)
            select.select([reader], [], [])
        assert get.returncode == (141 if left else 0)
        with queue.consumer() as consumer:
            bodies = [item.body for item in consumer.drain(ack="on_read")]
        assert bodies == [b"one", b"two", b"end"][3 - left :]


def test_get_does_not_ack_an_item_that_a_tcp_peer_has_not_received(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, socket.create_server(("127.0.0.1", 0)) as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        queue.put(b"x" * 30_000)  # The item fits in the sender's buffer, but not in the receiver's.
        command = [sys.executable, "-P", "-m", "mpqueue", "get", str(spool)]
        with (
            socket.create_connection(server.getsockname()) as connection,
            forked.Popen(command, stdout=connection.fileno()) as get,
            server.accept()[0] as peer,
        ):
            select.select([peer], [], [])
        assert (get.returncode != 0, len(queue)) == (True, 1)


def test_get_keeps_its_leases_while_the_reader_is_slow(spool: Path) -> None:
    with mpqueue.Queue(spool, lease_timeout=0.2) as queue:
        queue.put(b"job")
        command = [sys.executable, "-P", "-m", "mpqueue", "get", str(spool), "-n", "all"]
        with forked.Popen(command, stdout=subprocess.PIPE) as get:
            assert get.stdout is not None
            select.select([get.stdout], [], [])
            time.sleep(0.3)
            assert get.stdout.read() == b"job\n"
        assert (get.returncode, len(queue)) == (0, 0)


def test_a_replaced_file_keeps_its_mode_and_owner(tmp_path: Path) -> None:
    path = tmp_path / "out"
    path.touch(0o600)
    if os.geteuid() == 0:
        os.chown(path, 65534, 65534)
    before = path.stat()
    output.replace_file(str(path), "text", b"")
    after = path.stat()
    assert (after.st_mode, after.st_uid) == (before.st_mode, before.st_uid)


@pytest.mark.parametrize("command", ["stats --html", "metrics --textfile"])
def test_a_report_replaces_only_an_earlier_report(spool: Path, command: str) -> None:
    name, option = command.split()
    mpqueue.Queue(spool).close()
    for file in (spool.parent / "notes", spool / "notes"):
        for text in ("<!doctype html>\n<p>mpqueue notes", "# HELP node_load1 The load.\n"):
            file.write_text(text)
            assert main([name, str(spool), option, str(file)]) == 2
            assert file.read_text() == text
        file.unlink()
        assert [main([name, str(spool), option, str(file)]) for _ in range(2)] == [0, 0]


@pytest.mark.parametrize("flags", [os.O_APPEND, 0])
def test_get_leaves_no_partial_item_in_a_full_file(
    spool: Path, tmp_path: Path, run_python: RunPython, flags: int
) -> None:
    file = tmp_path / "out"
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"one", b"two"])
        run_python(
            f"""
            import os, resource
            from mpqueue.cli import main
            os.dup2(os.open({str(file)!r}, os.O_WRONLY | os.O_CREAT | {flags}), 1)
            os.lseek(1, (1 << 30) - 1, os.SEEK_SET)  # The limit must not affect the queue.
            os.ftruncate(1, (1 << 30) - 1)
            os.write(1, b"\\n")
            saved = os.dup(1)
            for limit, code in (((1 << 30) + 6, 74), (resource.RLIM_INFINITY, 0)):
                resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
                os.dup2(saved, 1)
                assert main(["get", {str(spool)!r}, "-n", "all"]) == code
            """
        )
        assert len(queue) == 0
    with file.open("rb") as written:
        written.seek(1 << 30)
        assert written.read() == b"one\ntwo\n"
    file.unlink()


@pytest.mark.each_value
@pytest.mark.parametrize(("error", "code", "left"), [("EIO", 74, 2), ("EINVAL", 0, 0)])
@pytest.mark.parametrize("command", ["exec {} -- cat", "work {} builtins:print"])
def test_the_output_file_of_jobs_is_synced_before_the_ack(
    spool: Path, run_python: RunPython, command: str, error: str, code: int, left: int
) -> None:
    arguments = command.format(f"{spool} -j2 --until-empty").split()
    with mpqueue.Queue(spool, max_attempts=1) as queue:
        queue.put_many([b"one", b"two"])
        run_python(
            f"""
            import errno, os
            from mpqueue.cli import main
            def fail(fd):
                assert fd == 1 and os.fstat(fd).st_size > 0
                os.fsync = lambda fd: None  # The kernel reports an error only once.
                raise OSError(errno.{error}, os.strerror(errno.{error}))
            os.fsync = fail
            os.dup2(os.open({str(spool.parent / "out")!r}, os.O_WRONLY | os.O_CREAT), 1)
            assert main({arguments}) == {code}
            """
        )
        assert (len(queue), len(queue.dead)) == (left, 0)


@pytest.mark.parametrize("form", [["--lines"], ["--null"], ["--jsonl"], ["--frame", "u32"]])
def test_get_does_not_append_to_a_partial_item(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: list[str]
) -> None:
    command = ["get", str(spool), *form]
    with mpqueue.Queue(spool) as queue, (tmp_path / "out").open("a") as file:
        queue.put_many([b"one", b"two", b"three", b"four"])
        monkeypatch.setattr(sys, "stdout", file)
        assert [main(command) for _ in range(2)] == [0, 0]
        complete = os.path.getsize(file.name)
        assert main(command) == 0
        for size in (os.path.getsize(file.name) - 1, complete + 1):
            file.truncate(size)
            assert (main(command), len(queue), os.path.getsize(file.name)) == (2, 1, size)
        file.truncate(complete)
        assert (main(command), len(queue)) == (0, 0)


def test_an_empty_log_with_a_similar_name_does_not_postpone_rotation(tmp_path: Path) -> None:
    for name, items in (("app-2", 0), ("app", 3)):
        with mpqueue.Queue(tmp_path / name) as queue:
            queue.put_many([b"x" * 600] * items)
        options = "--raw", "--until-empty", "--max-bytes", "1K"
        run_cli("logd", queue.path, "--file", tmp_path / f"{name}.log", *options).check_returncode()
    assert (tmp_path / "app.log").stat().st_size == 601


@pytest.mark.parametrize(
    ("form", "encrypted"), [("json", False), ("json", True), ("msgpack", True)]
)
def test_logd_writes_items_with_a_schema_only_if_they_are_text(
    spool: Path, tmp_path: Path, form: str, encrypted: bool
) -> None:
    (keys := tmp_path / "keys").write_text(f"1 {os.urandom(32).hex()}\n")
    codec, options = codecs.Msgspec(int, form, schema="v1"), ["--raw", "--until-empty"]
    if encrypted:
        codec, options = codecs.Aes(codec, key_file=keys), [*options, "--key-file", keys]
    with mpqueue.Queue(spool, codec=codec) as queue:
        queue.put(1000)
        done = run_cli("logd", spool, "--file", tmp_path / "log", *options)
        assert (done.returncode, len(queue)) == ((0, 0) if form == "json" else (7, 1))


@pytest.mark.parametrize("command", [["peek", "--jsonl"], ["dead", "list", "--json"]])
def test_a_listing_in_a_file_is_durable(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put_many([b"fails", b"stays"])
        consumer.reserve().dead_letter("failed")
    synced = []
    with (tmp_path / "out").open("w") as out:
        monkeypatch.setattr(sys, "stdout", out)
        monkeypatch.setattr(os, "fsync", lambda fd: synced.append((fd, os.fstat(fd).st_size)))
        assert main([*command[:-1], str(spool), command[-1]]) == 0
        assert (out.fileno(), out.tell()) in synced
