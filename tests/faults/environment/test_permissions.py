"""Permission errors suggest a remedy and change nothing, and several users can share a queue.

The tests use child processes that drop root privileges, and a filesystem remounted read-only.
"""

import errno
import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue._core import semaphore
from rig import assert_message, assert_unchanged, create_queue, drain, mount, need_root, run, tmpfs

NOBODY = 65534
MS_REMOUNT_RDONLY = 32 | 1

# Import modules before dropping root, because the new user may be unable to read them.
DROP_ROOT = """
import fcntl, logging, posix_ipc
import mpqueue.reader, mpqueue._core.salvage
os.setgid(65534)
os.setuid(65534)
def attempt(action):
    try:
        action()
    except Exception as error:
        send(type(error).__name__, getattr(error, "errno", None), str(error).partition("] ")[2])
    else:
        send("ok")
"""
ATTEMPTS = (
    DROP_ROOT
    + """
attempt(lambda: mpqueue.Queue(args[0]))
attempt(lambda: mpqueue.Queue(args[0], create=False))
attempt(lambda: mpqueue.destroy(args[0]))
attempt(lambda: mpqueue.repair(args[0]))
attempt(lambda: mpqueue.inspect(args[0]).close())
"""
)


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Provide a public directory. Any other pytest run would make pytest's own private again."""
    public = Path(tempfile.mkdtemp(prefix="mpq-public-"))
    public.chmod(0o755)
    yield public
    shutil.move(public, tmp_path)  # The usual cleanup then applies.


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    """Create a queue whose parent directories are accessible to all users."""
    need_root()
    path = tmp_path / "spool"
    create_queue(path, [b"precious"] * 3, durability="none")
    return path


def _check(lines: list[str], path: Path, expected: str, readable: bool) -> None:
    assert len(lines) == 5
    for line in lines[:4] if readable else lines:
        kind, number, text = line.split(" ", 2)
        assert (kind, number) == (expected, str(errno.EACCES))
        assert str(path) in text
    assert readable == (lines[4] == "ok")


def test_inaccessible_queue_raises_permission_error(spool: Path) -> None:
    with assert_unchanged(spool):
        lines = run(ATTEMPTS, spool)
    _check(lines, spool, "PermissionError", readable=False)
    for line in lines:
        assert "owner and mode" in line
    assert drain(spool) == [b"precious"] * 3


def test_read_only_queue_can_be_inspected(spool: Path) -> None:
    spool.chmod(0o755)
    for file in spool.iterdir():
        file.chmod(0o644)
    with assert_unchanged(spool):
        lines = run(ATTEMPTS, spool)
    _check(lines, spool, "PermissionError", readable=True)
    assert drain(spool) == [b"precious"] * 3


def test_creation_fails_in_an_unwritable_directory(tmp_path: Path, spool: Path) -> None:
    path = tmp_path / "plain"
    path.mkdir(mode=0o755)
    script = DROP_ROOT + "attempt(lambda: mpqueue.Queue(args[0]))"
    with assert_unchanged(tmp_path):
        for target in (path, tmp_path / "new"):
            (line,) = run(script, target)
            assert line.startswith(f"PermissionError {errno.EACCES} {target}")
            assert "owner and mode" in line


def test_unreadable_file_fails_the_open_without_data_loss(spool: Path) -> None:
    """A permission error is not corruption, so it must not trigger a rebuild."""
    os.chown(spool, NOBODY, NOBODY)
    for file in spool.iterdir():
        os.chown(file, NOBODY, NOBODY)
    script = DROP_ROOT + "attempt(lambda: mpqueue.Queue(args[0], create=False))"
    for name in ("meta", "control", "cursor", "segment-000000000001"):
        (spool / name).chmod(0)
        env = {"MPQ_BOOT_ID": "another"} if name.startswith("segment") else {}
        with assert_unchanged(spool):
            (line,) = run(script, spool, env=env)
        assert line.startswith(f"PermissionError {errno.EACCES} {spool}"), name
        assert "owner and mode" in line
        (spool / name).chmod(0o600)
    assert drain(spool) == [b"precious"] * 3


def test_segment_that_became_unreadable_is_not_lost(spool: Path) -> None:
    """The consumer raises PermissionError instead of skipping the segment."""
    path = spool.parent / "several"
    create_queue(path, [b"%d" % n * 1000 for n in range(100)], durability="none")
    os.chown(path, NOBODY, NOBODY)
    for file in path.iterdir():
        os.chown(file, NOBODY, NOBODY)
    script = (
        DROP_ROOT
        + """
q = mpqueue.Queue(args[0])
c = q.consumer()
os.chmod(args[1], 0)
for _ in range(3):
    attempt(lambda: c.reserve(0))
q.put(b"more")
os.chmod(args[1], 0o600)
item = c.reserve(0)
send(item.body == b"0" * 1000, item.seq, q.stats().lost_items)
c.close()
q.close()
"""
    )
    *failures, last = run(script, path, path / "segment-000000000001")
    assert len(failures) == 3
    for line in failures:
        assert line.startswith(f"PermissionError {errno.EACCES} {path}")
        assert "owner and mode" in line
    assert last == "True 1 0"
    assert drain(path) == [b"%d" % n * 1000 for n in range(100)] + [b"more"]


def test_read_only_filesystem_allows_only_inspection(tmp_path: Path) -> None:
    with tmpfs(tmp_path / "disk", 4 << 20) as disk:
        path = disk / "spool"
        create_queue(path, [b"precious"] * 3)
        mount("tmpfs", disk, "tmpfs", MS_REMOUNT_RDONLY)
        with assert_unchanged(disk):
            for action in (mpqueue.Queue, mpqueue.destroy, mpqueue.repair):
                with pytest.raises(OSError, match="read-only") as refused:
                    action(path)
                assert refused.value.errno == errno.EROFS
                assert_message(refused.value, path, "inspect")
            with pytest.raises(OSError, match="read-only") as refused:
                mpqueue.Queue(disk / "new")
            assert refused.value.errno == errno.EROFS
            with mpqueue.inspect(path) as view:
                assert [item.body for item in view.items()] == [b"precious"] * 3
        mount("tmpfs", disk, "tmpfs", 32)
        assert drain(path) == [b"precious"] * 3


OWNER = (
    DROP_ROOT
    + """
with mpqueue.Queue(args[0], segment_size=65536) as q, q.consumer() as c:
    for n in range(20):
        q.put(bytes(9000))
    send(len([c.take() for n in range(10)]))
"""
)


def test_files_created_by_root_belong_to_the_queue_owner(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner can still use the queue after root recovers, uses or repairs it."""
    home = tmp_path / "home"
    home.mkdir()
    os.chown(home, NOBODY, NOBODY)
    path = home / "spool"
    assert run(OWNER, path) == ["10"]
    for boot, action in enumerate(("stats", "work", "repair")):
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
        if action == "repair":
            mpqueue.repair(path)
        else:
            with mpqueue.Queue(path) as q:
                semaphore_name = q._semaphore_name
                q.stats()
                if action == "work":
                    q.put_many([bytes(9000)] * 20, atomic=False)
                    with q.consumer() as c:
                        c.ack_many(c.reserve_many(15))
                        c.checkpoint()
        assert {file.stat().st_uid for file in path.rglob("*")} == {NOBODY}
        found = semaphore.inspect(semaphore_name)
        assert found is None or found.uid in (-1, NOBODY)
        assert run(OWNER, path) == ["10"]


# This script creates every kind of queue file under a umask that excludes other users.
USER = """
import fcntl, glob, logging, posix_ipc
import mpqueue._core.forward_state, mpqueue._core.dead_letters, mpqueue.reader, mpqueue._model.stats
os.umask(0o077)
os.setgroups([65534])
os.setgid(int(args[1]))
os.setuid(int(args[1]))
with mpqueue.Queue(args[0], segment_size=65536, key_window=8, mode=int(args[2])) as q:
    if args[3] == b"works":
        mpqueue._core.forward_state.StateFile(q).close()
        with q.consumer(on_loss=lambda loss: None) as c:
            for n in range(20):
                q.put(bytes(9000), key=os.urandom(8))
            q.put(corrupted := os.urandom(16))
            for name in glob.glob(q.path + "/segment-*"):
                with open(name, "r+b") as file:
                    if (at := file.read().find(corrupted)) >= 0:
                        os.pwrite(file.fileno(), bytes(16), at)
            c.reserve().dead_letter("no use")
            send(len(list(c.drain(ack="on_read"))), len(q.dead))
            c.checkpoint()
"""


@pytest.mark.parametrize(
    ("other", "mode"), [(0, 0o600), (NOBODY - 1, 0o660)], ids=["root", "group"]
)
@pytest.mark.parametrize(
    "existing", [None, (NOBODY, 0o755), (0, 0o777)], ids=["new", "own", "public"]
)
def test_two_users_can_share_a_queue_regardless_of_umask(
    spool: Path, tmp_path: Path, other: int, mode: int, existing: tuple[int, int] | None
) -> None:
    home = tmp_path / "home"
    home.mkdir()
    os.chown(home, NOBODY, NOBODY)
    home.chmod(0o750)
    path = home / "spool"
    if existing is not None:
        path.mkdir()
        os.chown(path, existing[0], existing[0])
        path.chmod(existing[1])
    run(USER, path, NOBODY, mode, "creates")
    for turn, user in enumerate((other, NOBODY) * 2, 1):
        boot = {"MPQ_BOOT_ID": f"boot {turn // 3}"}
        assert run(USER, path, user, mode, "works", env=boot) == [f"19 {turn}"]
    assert len(list(path.glob("corrupt/*-offset-*"))) == 4
    assert {file.stat().st_mode & 0o666 for file in path.rglob("*")} == {mode}
    assert {file.stat().st_gid for file in path.rglob("*")} == {NOBODY}


def test_semaphore_recreated_by_another_user_has_the_queues_group(spool: Path) -> None:
    os.chown(spool.parent, NOBODY, NOBODY)
    with mpqueue.Queue(
        spool.parent / "shared", segment_size=65536, key_window=8, mode=0o660
    ) as queue:
        path, name = queue.path, queue._semaphore_name
    semaphore.unlink(name)
    run(USER, path, NOBODY - 1, 0o660, "opens")
    found = semaphore.inspect(name)
    assert found is not None
    assert (os.stat(found.file).st_gid, found.mode) == (NOBODY, 0o660)


def test_queue_and_backup_created_by_root_belong_to_the_service_user(spool: Path) -> None:
    home, backup = spool.parent / "home", spool.parent / "backup"
    home.mkdir()
    os.chown(home, NOBODY, NOBODY)
    work = (
        "for _ in range(20): q.put(bytes(9000))\nq.consumer().reserve().dead_letter()\nsend(len(q))"
    )
    script = "q = mpqueue.Queue(args[0], segment_size=65536)" + DROP_ROOT + work
    assert run(script, home / "spool") == ["19"]
    mpqueue.backup(home / "spool", backup)
    assert {file.stat().st_uid for file in (backup, *backup.rglob("*"))} == {NOBODY}


EXIT_AT_FCHMOD = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fchmod(int fd, unsigned mode)
{
    static int calls;
    if (++calls == atoi(getenv("EXIT_AT")))
        _exit(0);
    return syscall(SYS_fchmod, fd, mode);
}
"""


@pytest.mark.extended
def test_a_kill_before_any_chmod_does_not_lock_out_the_other_user(spool: Path) -> None:
    library = spool.parent / "exit.so"
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", str(library)]
    subprocess.run(command, input=EXIT_AT_FCHMOD, text=True, check=True)
    for call in itertools.count(1):
        path = spool.parent / str(call)
        path.mkdir()
        os.chown(path, NOBODY, NOBODY)
        path.chmod(0o770)
        env = {"LD_PRELOAD": str(library), "EXIT_AT": str(call)}
        finished = run(USER, path, NOBODY - 1, 0o660, "works", env=env)
        assert run(USER, path, NOBODY, 0o660, "works")
        assert (path / "corrupt").stat().st_mode & 0o777 == 0o770
        assert not list(path.glob("making-*"))
        mpqueue.destroy(path)
        if finished:
            break
    assert call > 8


@pytest.mark.parametrize(("before", "after"), [(0o600, 0o664), (0o666, 0o600)])
def test_an_open_handle_follows_chmod(tmp_path: Path, before: int, after: int) -> None:
    with mpqueue.Queue(tmp_path / "q", segment_size=65536, mode=before) as queue:
        for path in (tmp_path / "q").iterdir():
            path.chmod(after)
        queue.put_many([bytes(30_000)] * 5, atomic=False)
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter()
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {path.stat().st_mode & 0o666 for path in files} == {after}
    mpqueue.destroy(tmp_path / "q")


def test_an_existing_queue_can_be_shared_with_chmod(spool: Path, tmp_path: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    os.chown(home, NOBODY, NOBODY)
    home.chmod(0o750)
    path = home / "spool"
    run(USER, path, NOBODY, 0o600, "creates")
    subprocess.run(["chmod", "-R", "g+rwX", path], check=True)
    for turn, user in enumerate((NOBODY - 1, NOBODY), 1):
        assert run(USER, path, user, 0o600, "works") == [f"19 {turn}"]
    mpqueue.backup(path, home / "copy")
    assert {file.stat().st_mode & 0o666 for file in home.rglob("*")} == {0o660}


def test_an_unreadable_output_directory_is_refused_with_a_remedy(tmp_path: Path) -> None:
    need_root()
    (logs := tmp_path / "logs").mkdir()
    logs.chmod(0o333)
    script = (
        f"from mpqueue._sinks.files.text_log import TextLog{DROP_ROOT}"
        "attempt(lambda: TextLog(os.fsdecode(args[0]), 'uuid', None, synced=False))"
    )
    (line,) = run(script, logs / "app.log")
    assert line.startswith("PermissionError") and f"for the directory: '{logs}'" in line
    assert not list(logs.iterdir())
