"""Restoring over a closed queue never reuses an id and never loses a later put.

The main test performs random puts, acks, copies and restores. Its parameter is the seed.
"""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest

import mpqueue


def replace_if_changed(source: str, target: str) -> None:
    """Copy one file as rsync does."""
    path = Path(target)
    if not path.exists() or path.read_bytes() != Path(source).read_bytes():
        Path(shutil.copy2(source, target + ".part")).replace(path)


@pytest.mark.parametrize("seed", range(10))
def test_restore_over_a_queue(spool: Path, tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    copy = replace_if_changed if seed % 2 else shutil.copy2
    mpqueue.Queue(spool, segment_size=65536).close()
    bodies: dict[str, bytes] = {}
    pending: set[bytes] = set()
    copies = []
    for turn in range(8):
        copies.append((shutil.copytree(spool, tmp_path / str(turn)), set(pending)))
        if rng.random() < 0.6:
            source, saved = rng.choice(copies)
            shutil.copytree(source, spool, dirs_exist_ok=True, copy_function=copy)
            pending = set(saved)
        with mpqueue.Queue(spool) as queue:
            for _ in range(rng.choice([1, 1, 2, 20])):
                queue.put(body := rng.randbytes(9000), block=False)
                pending.add(body)
            if rng.random() < 0.3:
                continue
            with queue.consumer(on_loss=lambda loss: None) as consumer:
                while (item := consumer.reserve(0)) is not None:
                    assert bodies.setdefault(item.id, item.body) == item.body
                    pending.discard(item.body)
                    item.ack()
            assert (len(pending), len(queue)) == (0, 0)


def test_writing_meta_is_not_a_restore(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
        queue.seal()
    with mpqueue.Queue(spool) as queue:
        assert queue.stats().recoveries == 0
