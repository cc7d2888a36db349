"""What each side costs by itself: the slower one bounds the rate between two processes.

One process puts 10,000 items of 100 bytes and takes them, by turns, so that nobody waits and their
bytes are in its cache.
"""

from __future__ import annotations

import timeit
from collections.abc import Sequence

import harness
from systems import BODY, load

ITEMS = 10_000
PAIRS = (  # items a call, and what the two sides do
    (1, "q.put(body)", "c.reserve().ack()"),
    (100, "q.put_many(bodies)", "c.ack_many(c.reserve_many(100))"),
    (100, "q.put_many(bodies)", "c.reserve_batch(100).ack()"),
)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Nanoseconds an item."""
    mpqueue, path = load("mpqueue"), options.directory / "sides"
    turns = max(1, int(options.seconds * 100))
    found: dict[str, list[float]] = {side: [] for _, *sides in PAIRS for side in sides}
    with mpqueue.Queue(path, durability="none") as q, q.consumer() as c:
        names = {"q": q, "c": c, "body": BODY, "bodies": [BODY] * 100}
        for step, *sides in PAIRS * options.rounds:
            timers = [timeit.Timer(side, globals=names) for side in sides]
            times = [[timer.timeit(ITEMS // step) for timer in timers] for _ in range(turns)]
            for side, seconds in zip(sides, zip(*times, strict=True), strict=True):
                found[side].append(sum(seconds) / turns / ITEMS * 1e9)
    mpqueue.destroy(path)
    figures = [harness.Figure(f"sides/{side}", side, ns, "ns") for side, ns in found.items()]
    return [harness.Report("Each side by itself, an item of 100 bytes, policy none", [], figures)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
