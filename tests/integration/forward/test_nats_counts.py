"""After a gap in a NATS subject, the forwarder's counts agree with the contents of the stream."""

from collections.abc import Iterator

import pytest

from brokers import Nats
from forward_rig import ForwardOnce, forward_once, run_server
from test_nats_batches import NO_RETRY, q, restart_and_remove
from test_nats_removals import clustered, nats
from test_nats_resends import forward_and_restart, kind

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "kind", "nats", "q"]  # fixtures


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats")


def count_messages(nats: Nats) -> int:
    """Return the number of messages that the stream has ever stored."""
    return int(nats.call(lambda js: js.stream_info("mpq")).state.last_seq)


@pytest.mark.usefixtures("q")
def test_only_published_items_count_as_resent(
    kind: str, nats: Nats, forward_once: ForwardOnce
) -> None:
    forward_and_restart(nats, kind, forward_once)
    restart_and_remove(nats, [2, 5, 6])
    before = count_messages(nats)
    text = forward_once(nats.url, "--acked=resend", *NO_RETRY)
    assert count_messages(nats) == before + 3
    assert "0 sent, 0 skipped, 3 resent, 0 lost" in text
    assert "3 items were possibly missing from the sink and sent again" in text
