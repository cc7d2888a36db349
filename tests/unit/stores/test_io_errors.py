"""A failed system call raises OSError with its errno, and is not reported as corruption."""

import errno
from pathlib import Path

import pytest

from conftest import RunPython
from mpqueue import FormatError
from mpqueue.stores import rocksdb
from mpqueue.stores.base import CorruptionGuard

_FEW_DESCRIPTORS = """
import errno, gc, os, resource, shutil
from mpqueue import stores
os.chdir({directory!r})
stores.{name}Store("original/store").close()
if {bare}:  # Without its own files, the store must first inspect the database.
    os.unlink("original/store/mpqueue-headroom")
limits, codes = resource.getrlimit(resource.RLIMIT_NOFILE), set()
for spare in range(12):
    shutil.copytree("original", str(spare))
    gc.collect()
    used = len(os.listdir("/proc/self/fd")) - 1
    resource.setrlimit(resource.RLIMIT_NOFILE, (used + spare, limits[1]))
    try:
        stores.{name}Store(f"{{spare}}/store").close()
    except OSError as error:
        codes.add(errno.errorcode[error.errno])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
print(*codes)
"""


@pytest.mark.parametrize("bare", [False, True])
@pytest.mark.parametrize(("name", "library"), [("Lmdb", "lmdb"), ("Rocksdb", "rocksdict")])
def test_opening_with_too_few_descriptors(
    run_python: RunPython, tmp_path: Path, name: str, library: str, bare: bool
) -> None:
    pytest.importorskip(library)
    script = _FEW_DESCRIPTORS.format(directory=str(tmp_path), name=name, bare=bare)
    assert run_python("import tempfile; tempfile.gettempdir()" + script) == "EMFILE\n"


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (
            "Invalid argument: Found options incompatible with filesystem: IO error: While open a "
            "file for random read: /s/CURRENT: Permission denied",
            errno.EACCES,
        ),
        ("Corruption: IO error: /s/9.sst: Input/output error  The file is corrupt.", errno.EIO),
        ("IO error: While open a file for appending: /s/LOG: Read-only file system", errno.EROFS),
        ("IO error: While opendir: /s: Too many open files in system", errno.ENFILE),
        ("IO error: No space left on device: /s/9.log: No space left on device", errno.ENOSPC),
        ("Corruption: block checksum mismatch", None),
        ("Invalid argument: Unable to parse the specified option", None),
        ("IO error: No such file or directory: /s/MANIFEST-9: No such file or directory", None),
    ],
)
def test_a_rocksdb_status_is_classified_by_its_cause(status: str, code: int | None) -> None:
    guard = CorruptionGuard("/s", rocksdb._is_corruption)
    with pytest.raises(OSError if code else FormatError) as caught, guard:
        raise Exception(status)
    assert getattr(caught.value, "errno", None) == code
