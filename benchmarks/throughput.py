"""Measure throughput from one or four producers to one consumer, with and without batching.

The backlog is limited to about 100,000 items for mpqueue (four 4 MiB segments), to match the
high-water mark of each pyzmq socket.
"""

from collections.abc import Sequence
from typing import Any

import harness
import systems
from mpqueue._util import plural

_RING: dict[str, Any] = {"segment_size": 1 << 22, "max_segments": 4, "keep_segments": 4}


def _compare(options: harness.Options, producers: int) -> harness.Report:
    single, batched = systems.Mpqueue("none", **_RING), systems.Mpqueue("none", batch=100, **_RING)
    peers = harness.available(
        systems.MultiprocessingQueue(),
        systems.FasterFifo(),
        systems.FasterFifo(batch=100),
        systems.ZmqIpc(),
    )
    report = harness.Report(
        f"{plural.count(producers, 'producer')} -> 1 consumer, 100 bytes, policy none",
        harness.interleave([single, batched, *peers], options, producers=producers, consumers=1),
    )
    for peer in peers:
        ours = single if peer.step == 1 else batched
        key = f"{producers}-to-1/{peer.name}"
        report.ratio(key, f"rate relative to {peer.name}", ours.name, peer.name)
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Time each run from the common start to the consumer's last ack."""
    return [_compare(options, producers) for producers in (1, 4)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
