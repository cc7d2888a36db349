"""Together, the samples that CI chooses from contain every test case."""

from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import instruments


class Case:
    def __init__(self, nodeid: str, *markers: str) -> None:
        self.nodeid, self.get_closest_marker = nodeid, markers.__contains__


def _count_samples(cases: list[Case]) -> Counter[Case]:
    """Return the number of samples that contain each case."""
    counts = Counter[Case]()
    for sample in range(instruments.SAMPLES):
        items: Any = cases.copy()
        with mock.patch.object(instruments, "SAMPLE", str(sample)):
            instruments.pytest_collection_modifyitems(SimpleNamespace(hook=mock.Mock()), items)
        counts.update(items)
    return counts


@pytest.mark.parametrize("size", [1, 4, 20])
def test_every_case_belongs_to_a_sample(size: int) -> None:
    def cases(*markers: str) -> list[Case]:
        return [Case(f"test[{number}]", *markers) for number in range(size)]

    for marker in "extended", "exhaustive":
        assert _count_samples(costly := cases(marker)) == Counter(costly)
    essential = cases("exhaustive", "essential")
    assert _count_samples(essential) == Counter(essential * instruments.SAMPLES)
    counts = _count_samples(default := cases())
    assert (set(counts), counts.total()) == (set(default), max(size, instruments.SAMPLES))
