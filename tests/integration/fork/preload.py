"""Open the queue at $SPOOL on import, as a preloading server does before it forks workers."""

import os

import mpqueue

queue = mpqueue.Queue(os.environ["SPOOL"])
queue.put(b"0:0")  # Use the handle before the fork, so that workers inherit its mappings.


def work(index: int, count: int) -> None:
    """Put `count` items for worker `index` through the inherited handle."""
    for number in range(count):
        queue.put(b"%d:%d" % (index + 1, number))
