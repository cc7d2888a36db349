"""A process that uses a different semaphore than the other members logs one warning.

This happens if the process has its own /dev/shm, or if the semaphore was unlinked and recreated
while in use. Each child process records the messages that it logs.
"""

import contextlib
from pathlib import Path

import pytest

import mpqueue
from mpqueue._core import semaphore
from rig import Child, run, separate_shm_prefix

pytest.importorskip("posix_ipc")

PRELUDE = """
import logging
from mpqueue.cli.commands import doctor
reported = []
class Keep(logging.Handler):
    def emit(self, record):
        reported.append(record.getMessage())
logging.getLogger("mpqueue").addHandler(Keep())
def send_log():
    send(len(reported))
    for text in reported:
        send(text)
def send_advice():
    (found,) = [advice for advice in doctor.examine(os.fsdecode(args[0]))
                if advice.topic == "semaphore"]
    send(found.level, found.text)
"""

WORKER = (
    PRELUDE
    + """
q = mpqueue.Queue(args[0], durability="none")
send("open")
while word := receive():
    if word == "put":
        q.put(args[1])
        q.flush()
        send("put")
    elif word == "get":
        with q.consumer() as c, c.reserve(timeout=60) as item:
            body = item.body.decode()
        send(body)
    elif word == "reported":
        send_log()
    else:
        send_advice()
q.close()
"""
)

ADVICE = ("same /dev/shm", "--ipc=container:NAME", "64 ms")


def _ask(child: Child, *words: str) -> str:
    for word in words:
        child.send(word)
    return child.receive()


def _logged(child: Child) -> list[str]:
    return [child.receive() for _ in range(int(_ask(child, "reported")))]


def _start(stack: contextlib.ExitStack, path: Path, name: str, *prefix: str) -> Child:
    child = stack.enter_context(Child(WORKER, path, name, prefix=prefix))
    assert child.receive() == "open"
    return child


def _end(*children: Child) -> None:
    for child in children:
        child.send()
        child.expect_exit()


def _assert_advice(text: str, path: Path | None) -> None:
    for word in ADVICE:
        assert word in text
    assert path is None or str(path) in text


@pytest.mark.extended
def test_only_the_process_with_a_different_dev_shm_warns(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    with contextlib.ExitStack() as stack:
        first = _start(stack, path, "first")
        second = _start(stack, path, "second", *separate_shm_prefix())
        third = _start(stack, path, "third")  # It shares /dev/shm with `first`.
        for producer, name, consumer in ((first, "first", second), (second, "second", first)):
            for _ in range(3):
                assert _ask(producer, "put") == "put"
            assert [_ask(consumer, "get") for _ in range(3)] == [name] * 3
        (text,) = _logged(second)
        _assert_advice(text, path)
        assert _logged(first) == _logged(third) == []
        assert _ask(first, "doctor").startswith("ok /mpq-")
        advice = _ask(second, "doctor")
        assert advice.startswith("warning /mpq-")
        _assert_advice(advice, None)
        _end(first, second, third)
    mpqueue.destroy(path)


@pytest.mark.parametrize("others", ["live", "are gone"])
@pytest.mark.exhaustive
def test_recreated_semaphore_warns_only_while_other_members_are_alive(
    tmp_path: Path, others: str
) -> None:
    path = tmp_path / "spool"
    with contextlib.ExitStack() as stack:
        first = _start(stack, path, "first")
        assert _ask(first, "put") == "put"
        with mpqueue.Queue(path) as q:
            name = q._semaphore_name
        if others == "are gone":
            _end(first)
        assert semaphore.unlink(name)
        second = _start(stack, path, "second")
        assert _ask(second, "get") == "first"
        if others == "live":
            (text,) = _logged(second)
            _assert_advice(text, path)
            assert "removed" in text
            assert _ask(second, "doctor").startswith("warning")
            assert _logged(first) == []
            assert _ask(first, "put") == "put"
            assert _ask(second, "get") == "first"
            _end(first)
        else:
            assert _logged(second) == []
            assert _ask(second, "doctor").startswith("ok")
            third = _start(stack, path, "third")
            assert _logged(third) == []
            _end(third)
        _end(second)
        # A process that opens an unused queue has no other semaphore to conflict with.
        last = _start(stack, path, "last")
        assert _logged(last) == []
        _end(last)
    mpqueue.destroy(path)


INHERIT = (
    PRELUDE
    + """
q = mpqueue.Queue(args[0], durability="none")
if os.fork() == 0:
    try:
        send("child")
        receive()
        for _ in range(2):
            q.put(b"from the child")
            q.flush()
        send_log()
        q.close()
    finally:
        os._exit(0)
q.close()
send("parent")
os.wait()
"""
)


def test_forked_child_warns_if_its_inherited_semaphore_was_replaced(tmp_path: Path) -> None:
    """The child is not a member until its first call, so the semaphore can change before then."""
    path = tmp_path / "spool"
    with Child(INHERIT, path) as child:
        assert {child.receive(), child.receive()} == {"child", "parent"}
        with mpqueue.Queue(path) as q:
            name = q._semaphore_name
        assert semaphore.unlink(name)
        with mpqueue.Queue(path) as q:
            child.send()
            assert child.receive() == "1"
            _assert_advice(child.receive(), path)
            assert len(q) == 2
        child.expect_exit()
    mpqueue.destroy(path)


HIDDEN = (
    PRELUDE
    + """
from mpqueue._core import semaphore
semaphore._file = lambda name: ""
with mpqueue.Queue(args[0]) as a:
    semaphore.unlink(a._semaphore_name)
    with mpqueue.Queue(args[0]) as b:
        b.put(b"x")
        b.flush()
        send_advice()
send_log()
"""
)


def test_no_warning_if_the_semaphore_file_cannot_be_located(tmp_path: Path) -> None:
    lines = run(HIDDEN, tmp_path / "spool")
    assert lines[0].startswith("ok")
    assert lines[1:] == ["0"]
    mpqueue.destroy(tmp_path / "spool")
