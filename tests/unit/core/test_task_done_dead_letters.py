"""A failed item that task_done() could not dead-letter is moved once that becomes possible."""

from contextlib import suppress
from pathlib import Path

import pytest

import mpqueue


def open_with_failed_item(spool: Path) -> mpqueue.Queue:
    q = mpqueue.Queue(spool)
    (spool / "dead").touch()  # This file prevents the creation of the dead-letter queue.
    q.put(b"job")
    q.get()
    with suppress(KeyError):
        try:
            raise KeyError
        finally:
            q.task_done()
    assert len(q) == 1
    return q


@pytest.mark.parametrize("call", ["get", "join", "close"])
def test_the_move_is_retried(spool: Path, call: str) -> None:
    with open_with_failed_item(spool) as q, mpqueue.Queue(spool) as observer:
        (spool / "dead").unlink()
        with suppress(mpqueue.Empty):
            q.get_nowait() if call == "get" else getattr(q, call)()
        assert (len(observer), [letter.body for letter in observer.dead]) == (0, [b"job"])


def test_the_warning_at_close_names_the_cause(spool: Path) -> None:
    with pytest.warns(RuntimeWarning, match="could not be dead-lettered"):
        open_with_failed_item(spool).close()
