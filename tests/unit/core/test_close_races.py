"""Python code that runs during close() must not crash or deadlock the process."""

from pathlib import Path

import pytest

import mpqueue
from conftest import RunPython


def test_items_can_be_freed_while_close_classifies_an_exception(tmp_path: Path) -> None:
    """A second classification would run Python code in the middle of the list of items."""
    reads = []

    class Exit(SystemExit):
        @property
        def code(self) -> int:  # type: ignore[override]
            reads.append(len(items))
            if items:
                items.pop().ack()
            return 1

    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put_many([b"item"] * 3)
        items = consumer.reserve_many(3)
        assert all(item.value for item in items)
        try:
            raise Exit
        except Exit:
            consumer.close()
    assert reads == [3]


def test_a_nested_close_keeps_the_last_options(tmp_path: Path) -> None:
    class Exit(SystemExit):
        @property
        def code(self) -> int:  # type: ignore[override]
            del Exit.code
            q.close()
            return 1

    q = mpqueue.Queue(tmp_path / "q")
    q._set_options({"capacity": 7})
    try:
        raise Exit
    except Exit:
        q.close()
    assert q._options()["capacity"] == 7


@pytest.mark.parametrize("closer", ["handler", "thread"])
def test_a_forked_child_can_close_while_it_waits_to_join(
    run_python: RunPython, tmp_path: Path, closer: str
) -> None:
    run_python(
        """
        import _thread, contextlib, fcntl, operator, os, signal, struct, sys, threading
        import mpqueue
        from mpqueue._model.layout import BYTE_OPEN

        def close(*_):
            if sys.argv[2] == "thread":
                threading.Thread(target=q.close).start()
            else:
                q.close()
            os.close(meta)

        q = mpqueue.Queue(sys.argv[1])
        if os.fork():
            q.close()
            sys.exit(os.wait()[1] != 0)
        signal.alarm(60)
        signal.signal(signal.SIGUSR1, close)
        sys.setswitchinterval(60)  # The new thread runs until close() releases the GIL.
        meta = os.open(f"{q.path}/meta", os.O_RDWR)
        open_lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, BYTE_OPEN, 1, 0)
        fcntl.fcntl(meta, fcntl.F_OFD_SETLKW, open_lock)
        with contextlib.suppress(mpqueue.Closed):
            # No bytecode runs between the two calls, so the handler runs inside put().
            list(map(operator.call, [_thread.interrupt_main, q.put], [signal.SIGUSR1, b"item"]))
        """,
        tmp_path / "q",
        closer,
    )


def test_a_signal_handler_can_close_the_queue_and_join_a_blocked_producer(
    run_python: RunPython, tmp_path: Path
) -> None:
    run_python(
        """
        import _thread, contextlib, operator, signal, sys, threading
        import mpqueue

        def produce():
            with contextlib.suppress(mpqueue.Closed):
                q.put(b"item")

        def close(*_):
            producer.start()
            while q.stats().full < 2:
                producer.join(0.001)
            q.close()
            producer.join()

        q = mpqueue.Queue(sys.argv[1], capacity=1)
        q.put(b"first")
        producer = threading.Thread(target=produce)
        signal.alarm(20)
        signal.signal(signal.SIGUSR1, close)
        with contextlib.suppress(mpqueue.Closed):
            # No bytecode runs between the two calls, so the handler runs inside put().
            list(map(operator.call, [_thread.interrupt_main, q.put], [signal.SIGUSR1, b"item"]))
        assert q.closed and not producer.is_alive()
        mpqueue.destroy(q.path)  # This fails unless the deferred close has run.
        """,
        tmp_path / "q",
    )
