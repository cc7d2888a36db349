"""The depth history of `mpqueue stats --html`.

The history is stored in an attribute of the HTML report. Each run reads it from the previous report
and appends a sample, so a cron job can build a chart without a server or a separate data file.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from mpqueue._util.queue_files import read_file
from mpqueue.exceptions import FormatError

SAMPLES_MAX = 1440
"""The number of samples to keep, which covers one day at one sample per minute."""
_PAGE_MAX = 1 << 20


class Sample(NamedTuple):
    """The queue's depth at one point in time."""

    at: int
    """Unix time in seconds."""
    depth: int
    enqueued: int
    """The total number of items enqueued so far."""


def read(file: str, uuid: str) -> list[Sample]:
    """Return the samples stored in `file`, or [] if it is unreadable or not this queue's report."""
    with contextlib.suppress(OSError, FormatError):
        page = read_file(Path(file), _PAGE_MAX)
        match = re.search(rb'data-past="%b ([0-9 -]*)"' % uuid.encode(), page)
        if match is not None:
            found = [word.split(b"-") for word in match[1].split()]
            return [Sample(*map(int, parts)) for parts in found if len(parts) == 3 and all(parts)]
    return []


def attribute(uuid: str, samples: Sequence[Sample]) -> str:
    """Encode the most recent samples as the HTML attribute that `read` parses."""
    words = " ".join("-".join(map(str, sample)) for sample in samples[-SAMPLES_MAX:])
    return f'data-past="{uuid} {words}"'


def line(samples: Sequence[Sample], width: float, height: float) -> Iterator[tuple[float, float]]:
    """Yield the (x, y) coordinates of the depth chart, from left to right."""
    first, seconds = samples[0].at, max(1, samples[-1].at - samples[0].at)
    most = max(1, *(sample.depth for sample in samples))
    for sample in samples:
        yield width * (sample.at - first) / seconds, height * (1 - sample.depth / most)
