"""Detect a truncated LMDB data file, which would cause SIGBUS when LMDB reads its mapping.

The size of the file alone does not show whether it is truncated. LMDB does not write a page that it
allocates and frees in one transaction, so an intact file can end before its last page. The file is
intact if all the missing pages are in the free list. Asking LMDB for that list could itself cause
SIGBUS, so this module reads the list from the file. The structure names are those of mdb.c in LMDB
0.9 and 1.0.
"""

import os
import struct
from collections.abc import Iterator

from mpqueue._util import descriptors

_MAGIC = struct.pack("I", 0xBEEFC0DE)
_META = struct.Struct("64xQ56xQ")  # MDB_meta: the root of the free list, and the transaction ID.
_NODE = struct.Struct("IHH")  # MDB_node: the data size or child page, the flags and the key size.
_P_BRANCH = _F_BIGDATA = 1


def lacks_header(path: str) -> bool:
    """Return whether the file is an LMDB data file that ends within its two header pages."""
    with open(path, "rb") as file:
        _, magic, meta = file.read(64).partition(_MAGIC)
    return bool(magic) and os.path.getsize(path) < 2 * int.from_bytes(meta[20:24], "little")


def is_truncated(path: str, page_size: int, last_page: int) -> bool:
    """Return whether the data file lacks a page that is in use."""
    missing = range(os.path.getsize(path) // page_size, last_page + 1)
    if not missing:
        return False
    with descriptors.closing(os.open(path, os.O_RDONLY)) as fd:
        try:
            return sum(page in missing for page in _free_pages(fd, page_size)) < len(missing)
        except struct.error, OverflowError:
            # The file lacks a page of LMDB's list of free pages, or that list has no root page.
            return True


def _free_pages(fd: int, page_size: int) -> Iterator[int]:
    def read(page: int, size: int = page_size) -> bytes:
        return os.pread(fd, size, page * page_size)

    header = 16 if read(0)[16:20] == _MAGIC else 24  # The size of MDB_page grew in LMDB 1.0.
    base = 0 if header == 16 else header  # In LMDB 1.0, offsets in a page exclude the header.

    def walk(page: bytes) -> Iterator[int]:
        page_flags, lower = struct.unpack_from("HH", page, header - 6)
        for offset in struct.unpack_from(f"{(base + lower - header) // 2}H", page, header):
            number, flags, key_size = _NODE.unpack_from(page, base + offset)
            if page_flags & _P_BRANCH:
                yield from walk(read(number | flags << 32))
                continue
            data = page[base + offset + _NODE.size + key_size :]
            if flags & _F_BIGDATA:
                data = read(struct.unpack_from("Q", data)[0], header + number)[header:]
            (length,) = struct.unpack_from("Q", data)
            yield from struct.unpack_from(f"{length}Q", data, 8)

    root, _ = max((_META.unpack_from(read(page), header) for page in (0, 1)), key=lambda m: m[1])
    return walk(read(root))
