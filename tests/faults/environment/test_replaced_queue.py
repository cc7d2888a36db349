"""A handle reports another queue at its path, and tolerates other changes of the path."""

import logging
import os
import select
import shutil
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.logging import QueueHandler, decode
from rig import Child, create_queue, drain, wait_until


def replace(path: Path) -> Path:
    """Create another queue at `path`, and return the new path of the original."""
    old = path.rename(path.with_name("old"))
    create_queue(path, [b"new"])
    return old


def reported(text: str = "") -> pytest.RaisesExc[mpqueue.QueueRemoved]:
    return pytest.raises(mpqueue.QueueRemoved, match=f"another queue.*{text}")


@pytest.mark.parametrize("how", ["created", "backup", "symlink"])
def test_consumer_finishes_its_items_before_it_raises(spool: Path, how: str) -> None:
    if how == "symlink":
        spool.with_name("target").mkdir()
        spool.symlink_to("target")
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put(b"own")
        if how == "backup":
            mpqueue.backup(spool, spool.with_name("backup"))
            spool.rename(spool.with_name("old"))
            spool.with_name("backup").rename(spool)
        else:
            replace(spool)
        with c.reserve():
            assert c.reserve(0.01) is None
        c.checkpoint()
        with reported():
            c.reserve(5)
    assert drain(spool.with_name("old")) == []


@pytest.mark.parametrize("call", ["reserve", "reserve_many", "wait", "drain"])
def test_polling_consumer_raises(spool: Path, call: str) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        poll = {
            "reserve": lambda: c.reserve(0),
            "reserve_many": lambda: c.reserve_many(2, timeout=0),
            "wait": lambda: c.wait(0),
            "drain": lambda: list(c.drain()),
        }[call]
        q.put(b"own")
        replace(spool)
        assert [item.body for item in c.drain(ack="on_read")] == [b"own"]
        for _ in range(2):
            with reported():
                poll()


@pytest.mark.parametrize("earlier", [0, 1])
def test_dead_letters_follow_a_renamed_queue(spool: Path, earlier: int) -> None:
    with mpqueue.Queue(spool, max_attempts=1) as q, q.consumer() as c:
        q.put_many([b"x"] * (earlier + 2))
        if earlier:
            c.reserve().dead_letter()
        moved = spool.rename(spool.with_name("moved"))
        c.reserve().dead_letter()
        c.reserve().nack()
        with pytest.raises(mpqueue.QueueRemoved, match="was moved or removed"):
            q.dead.peek()
    with mpqueue.Queue(moved) as q:
        assert (len(q), len(q.dead), spool.exists()) == (0, earlier + 2, False)


def test_delayed_item_does_not_hide_the_other_queue_from_an_event_loop(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put(b"later", delay=3600)
        replace(spool)
        with reported("original queue: 1"):
            while select.select([c], [], [], 5)[0]:
                assert c.reserve(0) is None


def test_first_put_reports_where_its_item_is_and_later_puts_are_refused(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        old = replace(spool)
        for accepted in (1, 0):
            with reported("original queue") as caught:
                q.put(b"x")
            assert caught.value.accepted == accepted
        q.seal()
    assert (drain(old), drain(spool)) == ([b"x"], [b"new"])


def test_puts_resume_when_the_original_queue_is_moved_back(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        old = replace(spool)
        with reported():
            q.put(b"x")
        mpqueue.destroy(spool)
        old.rename(spool)
        q.put(b"y")
    assert drain(spool) == [b"x", b"y"]


@pytest.mark.parametrize("noticed", [False, True])
def test_log_handler_reports_once_and_reopens_its_path(
    spool: Path, capsys: pytest.CaptureFixture[str], noticed: bool
) -> None:
    handler = QueueHandler(spool)
    old = replace(spool)
    if noticed:
        with reported():
            handler.queue.dead.peek()
    for text in "abc":
        handler.handle(logging.LogRecord("app", logging.INFO, "", 0, text, (), None))
    handler.close()
    assert [decode(body).msg for body in drain(old) + drain(spool)[1:]] == list("abc")
    assert capsys.readouterr().err.count("Logging error") == 1


def test_blocked_put_raises(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=1) as q:
        q.put(b"x")
        replace(spool)
        with reported():
            q.put(b"y", timeout=5)


@pytest.mark.parametrize("call", ["flush", "close"])
def test_puts_without_a_flush_are_reported_later(spool: Path, call: str) -> None:
    with mpqueue.Queue(spool, durability="none") as q:
        q.put_many([b"x", b"y"])
        old = replace(spool)
        with reported():
            getattr(q, call)()
    assert drain(old) == [b"x", b"y"]


def test_interval_timer_stops_further_puts(spool: Path) -> None:
    with mpqueue.Queue(spool, durability="interval") as q:
        q.put(b"x")
        replace(spool)
        with reported():
            wait_until(lambda: q.put(b"y") is None)


def test_dead_letters_of_the_other_queue_are_left_alone(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        replace(spool)
        with mpqueue.Queue(spool) as other, other.consumer() as c:
            c.reserve().dead_letter()
            for action in (q.dead.redrive, q.dead.purge, q.dead.peek):
                with reported():
                    action()
            assert len(other.dead) == 1


HARMLESS = {
    "rename": "os.rename('q', 'old')",
    "empty directory": "os.rename('q', 'old'); os.mkdir('q')",
    "link to itself": "os.rename('q', 'old'); os.symlink('old', 'q')",
    "chdir": "os.chdir(twin)",
    "chroot": "os.chroot('jail')",
    "setuid": "os.chmod('.', 0o700); os.setuid(65534)",
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("path", "change"), [*(("q", change) for change in HARMLESS), ("/proc/self/cwd/q", "chdir")]
)
def test_other_changes_of_the_path_are_harmless(tmp_path: Path, path: str, change: str) -> None:
    if change in ("chroot", "setuid") and os.geteuid() != 0:
        pytest.skip("requires root")
    script = f"""
os.chdir(args[0])
twin = "jail" + os.getcwd()
os.makedirs(twin)
mpqueue.Queue(twin + "/q").close()
with mpqueue.Queue({path!r}, mode=0o666) as q, q.consumer() as c:
    q.put(b"x")
    c.take()
    {HARMLESS[change]}
    q.put(b"y")
    assert c.take().body == b"y" and c.reserve(0.01) is None
"""
    with Child(script, tmp_path) as child:
        child.expect_exit()


@pytest.mark.parametrize("change", [replace, shutil.rmtree])
def test_a_producer_that_never_flushes_is_refused(spool: Path, change: Any) -> None:
    def is_refused() -> bool:
        try:
            q.put(b"unflushed")
        except mpqueue.QueueRemoved:
            return True
        return False

    q = mpqueue.Queue(spool, durability="none")
    q.put(b"first")
    change(spool)
    wait_until(is_refused)
    q.close()
