"""An SqliteStore keeps its write-ahead log, whatever other code does with its files."""

from pathlib import Path

from conftest import RunPython
from mpqueue.stores import SqliteStore, StoreQueue


def test_reading_the_files_does_not_release_the_locks(
    tmp_path: Path, run_python: RunPython
) -> None:
    path = tmp_path / "jobs.db"
    run_python(
        """
        import glob, os, subprocess, sys
        from mpqueue.stores import SqliteStore, StoreQueue
        q = StoreQueue(SqliteStore(sys.argv[1]))
        q.put(b"before")
        for name in glob.glob(sys.argv[1] + "*"):
            open(name, "rb").close()
        query = "c = sqlite3.connect(sys.argv[1]); c.execute('SELECT * FROM pairs').fetchall()"
        code = f"import sqlite3, sys; {query}; c.close()"
        subprocess.run([sys.executable, "-c", code, sys.argv[1]], check=True)
        q.put(b"after")
        os._exit(0)
        """,
        path,
    )
    store = SqliteStore(path)
    with StoreQueue(store) as q:
        assert len(q) == 2
    store.close()
    assert not path.with_name("jobs.db-wal").exists()
