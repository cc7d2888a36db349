"""Compare put, reserve and ack in a single process with queue.SimpleQueue."""

from collections.abc import Sequence

import harness
import systems


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the rate for single 100-byte items with durability="none"."""
    contenders = [systems.Mpqueue("none"), systems.ThreadQueue()]
    report = harness.Report(
        "One process: put + reserve + ack of 100 bytes, policy none",
        harness.interleave(contenders, options, producers=0, consumers=0),
    )
    ours, peer = (system.name for system in contenders)
    report.ratio("one-process/threads", f"rate relative to {peer}", ours, peer)
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
