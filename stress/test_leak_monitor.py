"""Test the leak monitor with synthetic samples."""

import os
from pathlib import Path

import pytest

from leaks import SLACK, LeakMonitor, count_mappings, sample, sample_queue


def _monitor(name: str, values: list[int]) -> LeakMonitor:
    monitor = LeakMonitor("process")
    for value in values:
        monitor.add({name: value})
    return monitor


@pytest.mark.parametrize("name", sorted(SLACK))
def test_growing_resource_is_reported(name: str) -> None:
    step = SLACK[name] // 4 + 1
    growing = _monitor(name, [step * i for i in range(40)]).errors()
    assert len(growing) == 1
    assert f"{name} grew" in growing[0]


@pytest.mark.parametrize("name", sorted(SLACK))
def test_fluctuation_is_not_a_leak(name: str) -> None:
    assert _monitor(name, [i % (SLACK[name] * 2 + 2) for i in range(2000)]).errors() == []


def test_too_few_samples_is_an_error() -> None:
    assert "only 3 samples" in _monitor("files", [1, 1, 1]).errors()[0]


def test_sampling_reflects_resource_usage(tmp_path: Path) -> None:
    before = sample(os.getpid(), tmp_path)
    assert before["mappings"] > 0
    assert before["resident KiB"] > 0
    with open(tmp_path / "file", "w"):
        assert sample(os.getpid(), tmp_path)["descriptors"] == before["descriptors"] + 1
    assert sample_queue(tmp_path) == {"files": 1}
    assert sample(2**22 + 1, tmp_path) == {}


def test_only_repeated_and_deleted_mappings_of_a_segment_count() -> None:
    live, deleted = "0-1 rw-s 0 0:1 7 /q/a\n", "0-1 rw-s 0 0:1 8 /q/b (deleted)\n"
    assert [count_mappings(maps, {7}) for maps in (live, live + live, live + deleted)] == [0, 1, 1]
