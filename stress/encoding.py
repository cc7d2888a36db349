"""The codec of a storm's queue, and the check that an encrypted queue stores no plaintext."""

import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import mpqueue
from disk import retry_while_full
from mpqueue import codecs
from payload import SECRET
from scenario import Scenario

_KEYS = {number: bytes([number]) * 32 for number in (1, 2, 3)}


def _inner(scenario: Scenario) -> codecs.Codec[Any]:
    codec = codecs.Msgpack() if scenario.uses("codec") else codecs.Bytes()
    return codecs.Zstd(codec) if scenario.uses("compression") else codec


def open_queue(path: str | Path, scenario: Scenario, **options: Any) -> mpqueue.Queue[Any]:
    """Open the queue, or create it if options are given.

    Processes encrypt with different keys, as they do during a key rotation.
    """
    codec = _inner(scenario)
    if scenario.uses("encryption"):
        codec = codecs.Aes(codec, keys=_KEYS, current=1 + os.getpid() % len(_KEYS))
    create = bool(options)
    if codec.name != "bytes":
        options["codec"] = codec
    return retry_while_full(lambda: mpqueue.Queue(path, create=create, **options))


def write_key_file(path: Path) -> None:
    """Write the keys in the format of --key-file."""
    path.write_text("".join(f"{number} {key.hex()}\n" for number, key in _KEYS.items()))
    path.chmod(0o600)


def frames(values: Iterable[bytes], scenario: Scenario) -> bytes:
    """Return the input for `mpqueue put --frame u32`, which applies only the encryption."""
    bodies = map(bytes, map(_inner(scenario).encode, values))
    return b"".join(struct.pack("<I", len(body)) + body for body in bodies)


def files_with_plaintext(queue: Path) -> list[Path]:
    """Return the files in which a body, a deduplication key or a failure reason is readable."""
    files = filter(Path.is_file, queue.rglob("*"))
    return [file for file in files if SECRET.encode() in file.read_bytes()]
