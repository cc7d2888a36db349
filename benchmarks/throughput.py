"""Measure throughput from one or four producers to one consumer, with and without batching.

The backlog is limited to about 100,000 items for mpqueue (four 4 MiB segments), to match the
high-water mark of each pyzmq socket.
"""

from __future__ import annotations

from collections.abc import Sequence

import harness
import systems

_RING = {"segment_size": 1 << 22, "max_segments": 4, "keep_segments": 4}


def _single(options: harness.Options, producers: int) -> harness.Report:
    contenders = harness.available(
        systems.Mpqueue("none", **_RING),
        systems.MultiprocessingQueue(),
        systems.MultiprocessingSimpleQueue(),
        systems.FasterFifo(),
        systems.ZmqIpc(),
    )
    report = harness.Report(
        f"{producers} producer(s) -> 1 consumer, item by item, 100 bytes, policy none",
        harness.interleave(contenders, options, producers=producers, consumers=1),
    )
    for peer in contenders[1:]:
        report.ratio(
            f"{producers}-to-1/{peer.name}",
            f"rate relative to {peer.name}",
            "mpqueue none",
            peer.name,
        )
    return report


def _batched(options: harness.Options, producers: int) -> harness.Report:
    ours = systems.Mpqueue("none", batch=100, **_RING)
    peers: list[systems.System] = [
        systems.ZmqIpc(),
        systems.ZmqIpc(batch=100),
        systems.FasterFifo(batch=100),
    ]
    buffers = systems.Buffers(100, **_RING)
    contenders = harness.available(ours, buffers, *peers)
    report = harness.Report(
        f"{producers} producer(s) -> 1 consumer, put_many(100) and reserve_many(100), 100 bytes, "
        "policy none",
        harness.interleave(contenders, options, producers=producers, consumers=1),
    )
    key = "batch" if producers == 1 else f"batch-{producers}"
    for peer in peers:
        report.ratio(f"{key}/{peer.name}", f"rate relative to {peer.name}", ours.name, peer.name)
    report.ratio(f"{key}/buffer", "reserve_buffer relative to pyzmq ipc", buffers.name, "pyzmq ipc")
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Time each run from the common start to the consumer's last ack."""
    singles = [_single(options, producers) for producers in (1, 4)]
    return [*singles, *(_batched(options, producers) for producers in (1, 4))]


if __name__ == "__main__":
    harness.main(__doc__, measure)
