"""A signal handler's exception reaches the application even while mpqueue reports a problem."""

import operator
import signal
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue._core.tasks import Tasks
from mpqueue._util import log


class Stop(Exception):
    pass


@pytest.fixture(params=[KeyboardInterrupt, Stop])
def stop(request: pytest.FixtureRequest) -> Iterator[type[BaseException]]:
    def handler(*_: object) -> None:
        raise request.param

    previous = signal.signal(signal.SIGUSR1, handler)
    yield request.param
    signal.signal(signal.SIGUSR1, previous)


def interrupt(*_: object) -> None:
    signal.raise_signal(signal.SIGUSR1)


def test_a_signal_while_a_loss_is_logged(
    spool: Path, stop: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    losses: list[int] = []
    with mpqueue.Queue(spool) as q:
        q.put(b"corrupt me")
        with min(spool.glob("segment-*")).open("r+b") as file:
            file.seek(file.read().index(b"corrupt me"))
            file.write(b"x")
        with q.consumer(on_loss=lambda loss: losses.append(loss.lost_items)) as consumer:
            monkeypatch.setattr(log, "warn", interrupt)
            with pytest.raises(stop):
                consumer.reserve(0)
    assert losses == [1]


@pytest.mark.parametrize("method", ["reserve", "reserve_buffer"])
def test_a_signal_during_the_warning_about_a_dropped_item(
    spool: Path, stop: type[BaseException], method: str
) -> None:
    def drop() -> None:
        getattr(consumer, method)(1)
        q.stats()

    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put(b"job")
        with warnings.catch_warnings(action="always"):
            warnings.showwarning = interrupt
            with pytest.raises(stop):
                drop()
        assert consumer.take(0).body == b"job"


def test_the_postponed_exception_ends_a_wait(spool: Path, stop: type[BaseException]) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put(b"job")
        items = [consumer.reserve()]
        with warnings.catch_warnings(action="always"):
            warnings.showwarning = interrupt
            with pytest.raises(stop):  # map() runs no Python code between the calls.
                list(map(operator.call, [items.clear, consumer.take, consumer.reserve]))


@pytest.mark.parametrize("kind", [mpqueue.Batch, Tasks])
def test_finalizer_reports_nothing_after_an_interrupted_constructor(kind: type) -> None:
    kind.__new__(kind).__del__()
