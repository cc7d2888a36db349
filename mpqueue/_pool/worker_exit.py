"""Let a forked worker finish its output when it exits, as an ordinary Python program does.

`multiprocessing` ends a forked process with `os._exit()`, which discards the buffered output of
jobs that were already acked. Finalizing the interpreter instead is not safe, because it would also
finalize objects that belong to the parent, such as temporary directories.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import stat
from collections.abc import Iterator

from mpqueue._util import log

_BUFFERED = {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom}


def flush_files() -> None:
    """Flush every regular file that is open for writing.

    The supervisor calls this before it forks, so that no worker repeats its buffered output.
    """
    for file in [each for each in gc.get_objects() if type(each) in _BUFFERED]:
        try:
            regular = file.writable() and stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        except (AttributeError, OSError, ValueError):  # It is closed, or it has no descriptor.
            continue
        if regular:
            try:
                file.flush()
            except (OSError, ValueError) as error:
                log.warn("cannot flush %r: %s", file, error)


@contextlib.contextmanager
def orderly() -> Iterator[None]:
    """Run the `atexit` functions that the block registers when it ends, and then flush files."""
    # multiprocessing itself makes these two calls from Python 3.13. They have no public equivalent.
    atexit._clear()
    yield
    atexit._run_exitfuncs()
    flush_files()
