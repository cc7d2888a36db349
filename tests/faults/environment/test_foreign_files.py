"""mpqueue never deletes or overwrites a file whose name only resembles one of its own."""

import os
from pathlib import Path

import pytest

import mpqueue
from mpqueue._sinks.files.rotating_file import RotatingFile
from mpqueue.cli.support.output import replace_file
from rig import assert_unchanged, create_queue

SIMILAR = [
    "making-of.mp4",
    "making-0123456789abcdef.bak",
    "preparing-dinner.txt",
    "preparing-2024-taxes",
    "preparing-2024-01",
    "segment-000000000001.bak",
    "keys.txt",
]


@pytest.mark.parametrize(
    "name", [*SIMILAR, "keys", "keys-new", "forward", "progress", "logd", "destroyed"]
)
def test_directory_with_another_file_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(b"precious" * 2000)
    for operation in (mpqueue.Queue, mpqueue.destroy, mpqueue.repair):
        with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue):
            operation(tmp_path)


def test_creation_ignores_hidden_files_and_a_crashed_creation(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    (tmp_path / ".gitkeep").touch()
    (tmp_path / "making-0123456789abcdef").touch()
    create_queue(tmp_path, [b"item"])
    mpqueue.destroy(tmp_path)
    assert sorted(os.listdir(tmp_path)) == [".gitkeep", "lost+found"]


def test_similar_names_outlive_the_queue(spool: Path) -> None:
    create_queue(spool, [])
    saved = f"corrupt/{7:020}-segment-{1:012}-offset-{0:010}.notes"
    files = [spool / name for name in (*SIMILAR, saved, "../copy.unfinished/keys")]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        file.write_text("precious")
    create_queue(spool, [bytes(30_000)] * 5)
    mpqueue.repair(spool)
    mpqueue.backup(spool, spool.parent / "copy")
    mpqueue.destroy(spool)
    assert {file.read_text() for file in files} == {"precious"}


def test_log_writer_keeps_an_unrelated_file_with_the_checkpoint_name(tmp_path: Path) -> None:
    (tmp_path / "notes.mark").write_text("precious")
    with assert_unchanged(tmp_path), pytest.raises(FileExistsError):
        RotatingFile(tmp_path / "notes", "queue", synced=False)


def test_output_cannot_replace_a_queue_file(spool: Path) -> None:
    create_queue(spool, [b"item"])
    with assert_unchanged(spool):
        with pytest.raises(FileExistsError):
            replace_file(str(spool / "meta"), "metrics", b"")
        with pytest.raises(FileExistsError):
            RotatingFile(spool / "cursor", "queue", synced=False)


@pytest.mark.parametrize(("kind", "library"), [("Rocksdb", "rocksdict"), ("Lmdb", "lmdb")])
def test_stores_refuse_a_directory_with_other_files(
    tmp_path: Path, kind: str, library: str
) -> None:
    pytest.importorskip(library)
    from mpqueue import stores

    (tmp_path / "000001.sst").write_text("precious")
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue, match=r"000001\.sst"):
        getattr(stores, f"{kind}Store")(tmp_path)
