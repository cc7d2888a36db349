"""A copy that consists of hard links cannot be used to change the original queue."""

import os
import shutil
from pathlib import Path

import pytest

import mpqueue


def test_only_the_original_of_a_linked_copy_can_be_opened(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"item")
    linked = shutil.copytree(spool, tmp_path / "linked", copy_function=os.link)
    with pytest.raises(mpqueue.NotAQueue, match="hard links"):
        mpqueue.Queue(linked)
    for path in shutil.copytree(linked, tmp_path / "copy"), spool:
        with mpqueue.Queue(path) as q, q.consumer() as consumer:
            assert [item.body for item in consumer.drain(ack="on_read")] == [b"item"]
