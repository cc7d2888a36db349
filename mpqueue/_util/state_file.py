"""Optional files in a queue's directory that keep a restarted program from repeating work.

Losing such a file can cause duplicates but no loss, so it is not flushed and errors are ignored.
The format is a JSON list, compressed with zlib, whose checksum detects a torn write.
"""

from __future__ import annotations

import contextlib
import json
import zlib
from pathlib import Path
from typing import Any

from mpqueue._util.descriptors import inherit_access
from mpqueue._util.queue_files import read_file
from mpqueue.exceptions import MpqueueError


def load(path: Path) -> list[Any]:
    """Return the saved rows, or an empty list if the file is missing or unreadable."""
    try:
        return list(json.loads(zlib.decompress(read_file(path))))
    except (MpqueueError, OSError, ValueError, zlib.error):
        return []


def save(path: Path, rows: list[Any]) -> None:
    """Replace the file, or delete it if there are no rows."""
    with contextlib.suppress(MpqueueError, OSError):
        path.unlink(missing_ok=True)
        if rows:
            with path.open("xb") as file:
                inherit_access(file.fileno(), path.with_name("meta").stat())
                file.write(zlib.compress(json.dumps(rows).encode()))
