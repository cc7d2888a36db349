"""What earlier pages of `mpqueue stats --html` have shown, kept in the page itself.

So a timer that writes the page again and again makes a graph of it, without a server or a file
beside it. It is read back from the file that is to be replaced, if that is a page of this queue.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

SAMPLES_MAX = 1440
"""A day of minutes."""
_PAGE_MAX = 1 << 20


class Sample(NamedTuple):
    """The queue at one moment."""

    at: int
    """Seconds since 1970."""
    depth: int
    enqueued: int
    """Items that were put in all its life."""


def read(file: str, uuid: str) -> list[Sample]:
    """The samples of an earlier page; none when there is none, or it is something else."""
    with contextlib.suppress(OSError), open(file, "rb") as old:
        match = re.search(rb'data-past="%b ([0-9 -]*)"' % uuid.encode(), old.read(_PAGE_MAX))
        if match is not None:
            found = [word.split(b"-") for word in match[1].split()]
            return [Sample(*map(int, parts)) for parts in found if len(parts) == 3 and all(parts)]
    return []


def attribute(uuid: str, samples: Sequence[Sample]) -> str:
    """What `read` will find, for an element of the page."""
    words = " ".join("-".join(map(str, sample)) for sample in samples[-SAMPLES_MAX:])
    return f'data-past="{uuid} {words}"'


def line(samples: Sequence[Sample], width: float, height: float) -> Iterator[tuple[float, float]]:
    """Points of the depth over time, from the left to the right."""
    first, seconds = samples[0].at, max(1, samples[-1].at - samples[0].at)
    most = max(1, *(sample.depth for sample in samples))
    for sample in samples:
        yield width * (sample.at - first) / seconds, height * (1 - sample.depth / most)
