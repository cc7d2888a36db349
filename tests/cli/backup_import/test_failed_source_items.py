"""`import --from` reports the items that it leaves in another library's queue."""

from pathlib import Path

import pytest

from forked_cli import run_cli


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_failed_items_are_reported_even_if_no_item_is_pending(tmp_path: Path) -> None:
    from persistqueue import SQLiteAckQueue

    queue = SQLiteAckQueue(tmp_path / "old")
    queue.put("failed")
    queue.ack_failed(queue.get())
    done = run_cli("import", tmp_path / "new", "--from", tmp_path / "old", text=True)
    assert done.returncode == 0 and "1 item is marked as failed" in done.stderr


def test_missing_end_of_a_queuelib_queue_is_reported(tmp_path: Path) -> None:
    from queuelib import FifoDiskQueue

    queue = FifoDiskQueue(tmp_path / "old", chunksize=3)
    for _ in range(5):
        queue.push(b"item")
    queue.close()
    (tmp_path / "old" / "q00001").unlink()
    done = run_cli("import", tmp_path / "new", "--from", tmp_path / "old", text=True)
    assert done.returncode == 2 and "lack 2 of 5 items" in done.stderr
