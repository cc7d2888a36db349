"""Time the producer and the consumer separately. The slower side limits throughput.

One process alternately puts and consumes 10,000 items of 100 bytes, so neither side waits and the
data stays in the CPU cache.
"""

import timeit
from collections.abc import Sequence

import harness
from systems import BODY, load

ITEMS = 10_000
PAIRS = (  # items per call, producer statement, consumer statement
    (1, "q.put(body)", "c.reserve().ack()"),
    (100, "q.put_many(bodies)", "c.ack_many(c.reserve_many(100))"),
    (100, "q.put_many(bodies)", "c.reserve_buffer(100).ack()"),
)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report nanoseconds per item."""
    mpqueue, path = load("mpqueue"), options.directory / "sides"
    turns = max(1, int(options.seconds * 100))
    measured: dict[str, list[float]] = {side: [] for _, *sides in PAIRS for side in sides}
    with mpqueue.Queue(path, durability="none") as q, q.consumer() as c:
        names = {"q": q, "c": c, "body": BODY, "bodies": [BODY] * 100}
        for step, *sides in PAIRS * options.rounds:
            timers = [timeit.Timer(side, globals=names) for side in sides]
            times = [[timer.timeit(ITEMS // step) for timer in timers] for _ in range(turns)]
            for side, seconds in zip(sides, zip(*times, strict=True), strict=True):
                measured[side].append(sum(seconds) / turns / ITEMS * 1e9)
    mpqueue.destroy(path)
    metrics = [harness.Metric(f"sides/{side}", side, ns, "ns") for side, ns in measured.items()]
    return [
        harness.Report("Producer and consumer time per 100-byte item, policy none", [], metrics)
    ]


if __name__ == "__main__":
    harness.main(__doc__, measure)
