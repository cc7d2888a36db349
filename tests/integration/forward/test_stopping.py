"""What the forwarder acks when SIGTERM arrives during a write. See also test_nats_batches.py."""

from collections.abc import Sequence

import pytest

from conftest import OpenQueue
from mpqueue.cli import main
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.forward import Forwarder, Record
from test_forwarder import MemorySink


def test_a_command_that_ends_after_sigterm_confirms_nothing(
    open_queue: OpenQueue,
) -> None:
    """The command may have received the signal too, and stopped without storing the batch."""
    (q := open_queue()).put(b"item")
    assert (main(["forward", q.path, "exec:cat >/dev/null; kill $PPID"]), len(q)) == (0, 1)


def test_the_batch_is_acked_even_if_the_next_one_was_prefetched(open_queue: OpenQueue) -> None:
    class Prefetching(MemorySink):
        prefetch = list

        def write(self, batch: Sequence[Record]) -> int:
            assert self.prefetch()
            running._deferral.pending = Terminated()
            return super().write(batch)

    (q := open_queue()).put_many([b"0", b"1", b"2"])
    running = Forwarder(q, sink := Prefetching(), batch=1)
    with pytest.raises(Terminated):
        running.run()
    assert (sink.bodies(), len(q)) == ([b"0"], 2)
