"""A process that uses a different semaphore than the other members logs one warning.

This happens if the process has its own /dev/shm, or if the semaphore was unlinked and recreated
while in use. Each child process records the messages that it logs.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

import mpqueue
from mpqueue._core import semaphore
from rig import Child, in_other_shm, run

pytest.importorskip("posix_ipc")

WARNED = """
import logging
from mpqueue.cli.commands import doctor
told = []
class Keep(logging.Handler):
    def emit(self, record):
        told.append(record.getMessage())
logging.getLogger("mpqueue").addHandler(Keep())
def say_told():
    say(len(told))
    for text in told:
        say(text)
def say_advice():
    (found,) = [advice for advice in doctor.examine(os.fsdecode(args[0]))
                if advice.topic == "semaphore"]
    say(found.level, found.text)
"""

TALK = (
    WARNED
    + """
q = mpqueue.Queue(args[0], durability="none")
say("open")
while word := listen():
    if word == "put":
        q.put(args[1])
        q.flush()
        say("put")
    elif word == "get":
        with q.consumer() as c, c.reserve(timeout=60) as item:
            body = item.body.decode()
        say(body)
    elif word == "told":
        say_told()
    else:
        say_advice()
q.close()
"""
)

ADVICE = ("same /dev/shm", "--ipc=container:NAME", "64 ms")


def _ask(child: Child, *words: str) -> str:
    for word in words:
        child.tell(word)
    return child.hear()


def _told(child: Child) -> list[str]:
    return [child.hear() for _ in range(int(_ask(child, "told")))]


def _started(stack: contextlib.ExitStack, path: Path, name: str, *prefix: str) -> Child:
    child = stack.enter_context(Child(TALK, path, name, prefix=prefix))
    assert child.hear() == "open"
    return child


def _end(*children: Child) -> None:
    for child in children:
        child.tell()
        child.ends()


def _advises(text: str, path: Path | None) -> None:
    for word in ADVICE:
        assert word in text
    assert path is None or str(path) in text


def test_only_the_process_with_a_different_dev_shm_warns(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    with contextlib.ExitStack() as stack:
        first = _started(stack, path, "first")
        second = _started(stack, path, "second", *in_other_shm())
        third = _started(stack, path, "third")  # It shares /dev/shm with `first`.
        for giver, name, taker in ((first, "first", second), (second, "second", first)):
            for _ in range(3):
                assert _ask(giver, "put") == "put"
            assert [_ask(taker, "get") for _ in range(3)] == [name] * 3
        (text,) = _told(second)
        _advises(text, path)
        assert _told(first) == _told(third) == []
        assert _ask(first, "doctor").startswith("ok /mpq-")
        advice = _ask(second, "doctor")
        assert advice.startswith("warning /mpq-")
        _advises(advice, None)
        _end(first, second, third)
    mpqueue.destroy(path)


@pytest.mark.parametrize("others", ["live", "are gone"])
def test_recreated_semaphore_warns_only_while_other_members_are_alive(
    tmp_path: Path, others: str
) -> None:
    path = tmp_path / "spool"
    with contextlib.ExitStack() as stack:
        first = _started(stack, path, "first")
        assert _ask(first, "put") == "put"
        with mpqueue.Queue(path) as q:
            name = q._semaphore_name
        if others == "are gone":
            _end(first)
        assert semaphore.unlink(name)
        second = _started(stack, path, "second")
        assert _ask(second, "get") == "first"
        if others == "live":
            (text,) = _told(second)
            _advises(text, path)
            assert "removed" in text
            assert _ask(second, "doctor").startswith("warning")
            assert _told(first) == []
            assert _ask(first, "put") == "put"
            assert _ask(second, "get") == "first"
            _end(first)
        else:
            assert _told(second) == []
            assert _ask(second, "doctor").startswith("ok")
            third = _started(stack, path, "third")
            assert _told(third) == []
            _end(third)
        _end(second)
        # A process that opens an unused queue has no other semaphore to conflict with.
        last = _started(stack, path, "last")
        assert _told(last) == []
        _end(last)
    mpqueue.destroy(path)


INHERIT = (
    WARNED
    + """
q = mpqueue.Queue(args[0], durability="none")
if os.fork() == 0:
    try:
        say("child")
        listen()
        for _ in range(2):
            q.put(b"from the child")
            q.flush()
        say_told()
        q.close()
    finally:
        os._exit(0)
q.close()
say("parent")
os.wait()
"""
)


def test_forked_child_warns_if_its_inherited_semaphore_was_replaced(tmp_path: Path) -> None:
    """The child is not a member until its first call, so the semaphore can change before then."""
    path = tmp_path / "spool"
    with Child(INHERIT, path) as heir:
        assert {heir.hear(), heir.hear()} == {"child", "parent"}
        with mpqueue.Queue(path) as q:
            name = q._semaphore_name
        assert semaphore.unlink(name)
        with mpqueue.Queue(path) as q:
            heir.tell()
            assert heir.hear() == "1"
            _advises(heir.hear(), path)
            assert len(q) == 2
        heir.ends()
    mpqueue.destroy(path)


HIDDEN = (
    WARNED
    + """
from mpqueue._core import semaphore
semaphore._file = lambda name: ""
with mpqueue.Queue(args[0]) as a:
    semaphore.unlink(a._semaphore_name)
    with mpqueue.Queue(args[0]) as b:
        b.put(b"x")
        b.flush()
        say_advice()
say_told()
"""
)


def test_no_warning_if_the_semaphore_file_cannot_be_located(tmp_path: Path) -> None:
    lines = run(HIDDEN, tmp_path / "spool")
    assert lines[0].startswith("ok")
    assert lines[1:] == ["0"]
    mpqueue.destroy(tmp_path / "spool")
