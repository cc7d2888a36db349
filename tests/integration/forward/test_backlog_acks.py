"""While a backlog lasts, the forwarder acks each batch when it records the next one."""

import errno
from collections.abc import Sequence
from itertools import count

import pytest

from conftest import OpenQueue
from mpqueue import forward
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding import forward_file
from test_forwarder import MemorySink, run

BODIES = [b"%d" % number for number in range(10)]


class PrefetchingSink(MemorySink):
    prefetch = staticmethod(lambda: None)

    def write(self, batch: Sequence[forward.Record]) -> int:
        self.prefetch()
        return super().write(batch)


@pytest.mark.parametrize("max_per_write", [2, 3])
def test_a_confirmation_is_saved_before_its_items_are_acked(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, max_per_write: int
) -> None:
    def check_and_ack(feed: forward.feed.Feed, **options: bool) -> None:
        saved = forward_file.read(q.path, q.uuid)
        assert all(item.seq <= saved.seq for item in feed.unacked)
        ack(feed, **options)

    q, sink, ack = open_queue(), PrefetchingSink(), forward.feed.Feed.ack
    monkeypatch.setattr(forward.feed.Feed, "ack", check_and_ack)
    q.put_many(BODIES)
    sink.max_per_write = max_per_write
    assert (run(q, sink, batch=3).sent, sink.bodies(), len(q)) == (10, BODIES, 0)


@pytest.mark.parametrize(("error", "acked"), [(RuntimeError, 6), (KeyboardInterrupt, 3)])
def test_a_stop_between_batches_repeats_no_item_and_uses_no_attempt(
    open_queue: OpenQueue, error: type[BaseException], acked: int
) -> None:
    def stop() -> None:
        if next(calls) == 2:
            raise error

    q, sink, calls = open_queue(max_attempts=1), PrefetchingSink(), count()
    q.put_many(BODIES)
    first = forward.Forwarder(q, sink, batch=3)
    with pytest.raises(error):
        first.run(once=True, heartbeat=stop)
    assert (len(sink.records), first.sent, len(q)) == (6, 6, 10 - acked)
    second = run(q, sink)
    assert (second.skipped, second.sent) == (6 - acked, 4)
    assert (sink.bodies(), len(q), len(q.dead)) == (BODIES, 0, 0)


def test_a_confirmation_that_cannot_be_saved_uses_no_attempt(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save_until_the_first_write(file: StateFile, state: forward_file.State) -> None:
        if sink.records:
            raise OSError(errno.EIO, "the state file cannot be written")
        save(file, state)

    q, sink, save = open_queue(max_attempts=1), PrefetchingSink(), StateFile.save
    q.put_many(BODIES)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="state file"):
        patch.setattr(StateFile, "save", save_until_the_first_write)
        run(q, sink, batch=3)
    run(q, sink)
    assert (sink.bodies(), len(q), len(q.dead)) == (BODIES, 0, 0)
