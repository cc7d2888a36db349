"""Load encryption keys, derive subkeys, and check that the keys are the ones that a queue uses.

Invariants:

K1  A user's key is used only as input to HKDF-SHA256, salted with the queue's UUID. Two queues that
    share a key therefore use unrelated subkeys.
K2  A queue records the IDs and check values of its 16 newest keys, never the keys themselves. A
    check value is 16 bytes of HKDF output, which detects a wrong key without revealing the key.
    A `StoreQueue` records all its keys in this way.
K3  To open a queue, the caller must supply its newest key, and every supplied key with a recorded
    ID must match. A wrong or missing key is detected before anything is written.
K4  Deduplication must survive key rotation, so each queue has one permanent dedup secret, derived
    from its first key. The queue stores only the dedup mask, which is that secret XORed with a pad
    derived from the newest key. Every caller has the newest key and can therefore recover the
    secret. The mask is all zeros until the first rotation.
"""

import contextlib
import itertools
import math
import os
import re
import stat
import time
import weakref
from collections.abc import Mapping
from typing import NoReturn

from mpqueue._native import Queue, read_meta
from mpqueue._util import descriptors
from mpqueue._util.extras import library
from mpqueue._util.paths import file_type
from mpqueue.exceptions import KeyMismatch, MpqueueError

KeyState = tuple[str, str, tuple[tuple[int, bytes], ...], bytes]
"""What a queue stores about its encryption keys.

The fields are the queue's UUID, its codec name, the ID and check value of each key (oldest first),
and the encrypted secret that protects deduplication keys. See K2 and K4 above.
"""

KEY_BYTES = 32
ID_MAX = (1 << 32) - 1
CHECK_BYTES = 16
_FILE_CHECK_S = 1.0


class _Unpicklable:
    def __reduce__(self) -> NoReturn:
        raise TypeError("encryption keys cannot be pickled; create the codec with key_file=")


class _Secret(_Unpicklable, bytes):
    """Bytes whose value is hidden from repr() and str()."""

    def __repr__(self) -> str:
        return "<secret>"

    __str__ = __repr__


def _format_ids(keys: Mapping[int, object]) -> str:
    return ", ".join(map(str, sorted(keys)))


class KeyRing(_Unpicklable):
    """A set of encryption keys by ID. The key with the ID `current` encrypts new items."""

    def __init__(
        self, keys: Mapping[int, bytes], current: int | None = None, file: str = ""
    ) -> None:
        """Validate the keys. `current` is optional if there is only one key.

        `file` is the key file, which is read again whenever a key is missing.
        """
        self._file = file
        self._hashes = library("cryptography.hazmat.primitives.hashes", "crypto")
        self._hkdf = library("cryptography.hazmat.primitives.kdf.hkdf", "crypto").HKDF
        if not keys:
            raise ValueError("keys is empty; provide at least one encryption key")
        for id, key in keys.items():
            if isinstance(id, bool) or not isinstance(id, int) or not 0 <= id <= ID_MAX:
                raise ValueError(f"key id {id!r} must be an integer from 0 to {ID_MAX}")
            if not isinstance(key, bytes):
                raise TypeError(f"key {id} must be bytes, not {type(key).__name__}")
            if len(key) != KEY_BYTES:
                raise ValueError(
                    f"key {id} has {len(key)} bytes, but must be {KEY_BYTES} random bytes rather "
                    f"than a password; generate one with secrets.token_bytes({KEY_BYTES})"
                )
        if current is None and len(keys) > 1:
            raise ValueError(f"current= is required to choose among the keys {_format_ids(keys)}")
        self.current = next(iter(keys)) if current is None else current
        if self.current not in keys:
            raise ValueError(
                f"current is {current!r}, but the keys are {_format_ids(keys)}; set current= to "
                "one of these ids"
            )
        self._keys = {id: _Secret(key) for id, key in keys.items()}

    def __repr__(self) -> str:
        return f"<keys {_format_ids(self._keys)}; current {self.current}>"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, KeyRing):
            return NotImplemented
        return self.current == other.current and self._keys == other._keys

    def reloaded(self) -> KeyRing:
        """Return the keys now in the key file, or `self` if there is no valid, readable file."""
        if os.path.isfile(self._file):  # Opening a pipe could block.
            with contextlib.suppress(OSError, ValueError):
                return read_keys(self._file)
        return self

    def is_outdated(self, id: int, key_state: KeyState) -> bool:
        """Return whether this KeyRing lacks the queue's key `id` because it missed a key rotation.

        `key_state` lists the queue's keys. A different key with the same ID counts as lacking.

        Return False if the queue has not recorded `id`, or if that key is older than all the keys
        in this KeyRing. For example, suppose that the queue recorded keys 1, 2 and 3, and this
        KeyRing has only key 2. The result is True for key 3, but False for key 1, which the user
        has presumably removed on purpose.
        """
        uuid, _, recorded, _ = key_state
        check = dict(itertools.dropwhile(lambda key: key[0] not in self._keys, recorded)).get(id)
        return check is not None and (id not in self._keys or self.check(id, uuid) != check)

    def derive(self, id: int, salt: bytes, purpose: bytes, length: int) -> _Secret:
        """Derive `length` bytes from key `id`. Raise KeyMismatch if that key is missing."""
        # The key may have been added to the key file since the file was read.
        key = self._keys.get(id) or self.reloaded()._keys.get(id)
        if key is None:
            raise KeyMismatch(
                f"the item was encrypted with key {id}, but the available keys are "
                f"{_format_ids(self._keys)}; add key {id} to the key file or to keys="
            )
        key = self._keys.setdefault(id, key)
        kdf = self._hkdf(algorithm=self._hashes.SHA256(), length=length, salt=salt, info=purpose)
        return _Secret(kdf.derive(key))

    def check(self, id: int, uuid: str) -> bytes:
        """Return the value that a queue stores to recognize key `id` without revealing the key."""
        purpose = b"mpqueue key check %d" % id
        return bytes(self.derive(id, bytes.fromhex(uuid), purpose, CHECK_BYTES))

    def dedup_secret(self, key_state: KeyState) -> _Secret:
        """Return the secret that protects deduplication keys. Key rotation does not change it."""
        uuid, _, recorded, mask = key_state
        return self._masked(mask, recorded[-1][0] if recorded else self.current, uuid)

    def dedup_mask(self, key_state: KeyState) -> bytes:
        """Return the secret that protects deduplication keys, encrypted with the current key.

        The queue stores the result the first time that it is opened with a new current key.
        """
        return bytes(self._masked(self.dedup_secret(key_state), self.current, key_state[0]))

    def dedup_key(self, key_state: KeyState) -> _Secret:
        """Return the AES-SIV key that encrypts the queue's deduplication keys."""
        kdf = self._hkdf(self._hashes.SHA256(), 2 * KEY_BYTES, None, b"mpqueue aes-256-siv 1")
        return _Secret(kdf.derive(self.dedup_secret(key_state)))

    def _masked(self, data: bytes, id: int, uuid: str) -> _Secret:
        pad = self.derive(id, bytes.fromhex(uuid), b"mpqueue dedup pad %d" % id, KEY_BYTES)
        return _Secret(a ^ b for a, b in zip(data, pad, strict=True))

    def verify(self, key_state: KeyState, path: str) -> bool:
        """Check these keys against a queue. Return whether the queue has recorded key `current`.

        Raise KeyMismatch if a key differs from the recorded key with the same ID, or if the queue's
        newest key is missing.
        """
        # Import hmac on demand, because it loads OpenSSL, which most programs do not need.
        from hmac import compare_digest

        uuid, _, recorded, _ = key_state
        is_recorded = any(id == self.current for id, _ in recorded)
        # If this KeyRing lacks the queue's newest key, read the key file again, because the key may
        # have been added since. Skip that if the queue has not recorded `self.current`, so that the
        # verification fails below. `self.current` may then be an old, retired key, and after a
        # successful verification the caller would record it as the queue's newest key.
        if is_recorded and (newest := recorded[-1][0]) not in self._keys:
            ring = self.reloaded()
            if newest in ring._keys and compare_digest(ring.check(newest, uuid), recorded[-1][1]):
                self._keys[newest] = ring._keys[newest]
        for id, check in recorded:
            if id in self._keys and not compare_digest(self.check(id, uuid), check):
                raise KeyMismatch(
                    f"{path}: the key given with id {id} does not match the queue's key {id}; "
                    "nothing was changed. Provide the correct key, or use a new id for a new key"
                )
        if recorded and recorded[-1][0] not in self._keys:
            raise KeyMismatch(
                f"{path}: the queue's newest key is {recorded[-1][0]}, but the keys given are "
                f"{_format_ids(self._keys)}; nothing was changed. Provide key "
                f"{recorded[-1][0]}. To retire it, open the queue once with that key and a new "
                "current key that has an unused id"
            )
        return is_recorded


class ProducerKey:
    """Chooses the key for a queue's new items, so that a retired key is not used.

    A key is retired by removing it from the key file. A process that can read that file keeps
    encrypting with the same key for as long as the file contains it. A process that has no key
    file, or can no longer read it, switches to the queue's newest key after a rotation. That key is
    safe to use, because a consumer must have it to open the queue (K3).
    """

    def __init__(self, ring: KeyRing, queue: object = None) -> None:
        self.id = ring.current
        self._ring = ring
        self._checked_at = time.monotonic()
        self._queue = None
        if isinstance(queue, Queue):  # No other process can rotate the keys of an open StoreQueue.
            # Use a weak reference, so that no cycle keeps an unused queue handle open.
            self._queue = weakref.ref(queue)
            self._path = queue.path
            self._uuid, _, self._recorded, _ = queue._keys()
            if self._recorded and self._recorded[-1][0] != self.id:
                # This process's key is not the queue's newest, so make the first put check whether
                # it has been retired.
                self._recorded, self._checked_at = (), -math.inf

    def refresh(self) -> None:
        """Set `self.id` to the key for new items. Raise KeyMismatch if no key is safe to use.

        To limit file reads, a call within one second of a successful check returns at once.
        """
        if (now := time.monotonic()) - self._checked_at < _FILE_CHECK_S:
            return
        ring = self._ring
        if (in_file := ring.reloaded()) is ring:
            self._follow_rotation()
        elif in_file._keys.get(self.id) != ring._keys[self.id]:
            raise KeyMismatch(
                f"{ring._file}: this process encrypts with key {self.id}, which is no longer in "
                "the file, so the item was not put. Restart the process to use the new key"
            )
        self._checked_at = now

    def _follow_rotation(self) -> None:
        if self._queue is None or (queue := self._queue()) is None:
            return
        uuid, _, recorded, _ = self._key_state(queue)
        if not recorded or recorded == self._recorded:
            return
        newest, check = recorded[-1]
        if newest not in self._ring._keys or self._ring.check(newest, uuid) != check:
            raise KeyMismatch(
                f"{self._path}: the queue now uses key {newest}, which this process does not have. "
                f"Key {self.id} may have been retired, so the item was not put. Restart the "
                "process with the new key"
            )
        self.id, self._recorded = newest, recorded

    def _key_state(self, queue: Queue[object]) -> KeyState:
        # Read the meta file by its path instead of through the queue handle if possible. After a
        # fork, the handle must first reattach to the queue, which could exceed the put's timeout.
        with contextlib.suppress(MpqueueError, OSError):
            if (state := read_meta(os.fsencode(self._path)))[0] == self._uuid:
                return state
        return queue._keys()  # The path no longer leads to the queue, as after chroot().


def register_keys(queue: Queue[object], ring: KeyRing) -> KeyState:
    """Check the user's encryption keys against a queue, and durably record a new current key.

    If another process records a key concurrently, the verification is repeated.

    Returns:
        The key state that `ring` was verified against.
    """
    while True:
        key_state = queue._keys()
        if ring.verify(key_state, queue.path):
            return key_state
        # Sync the key file before the queue records the new key. If a power cut removed that key
        # from the file, the queue could never be opened again.
        if file_type(ring._file) == stat.S_IFREG:
            descriptors.try_sync(ring._file)
            descriptors.try_sync(os.path.dirname(os.path.realpath(ring._file)))
        newest = key_state[2][-1] if key_state[2] else None
        check = ring.check(ring.current, key_state[0])
        if queue._add_key(newest, ring.current, check, ring.dedup_mask(key_state)):
            return key_state


def read_keys(path: str) -> KeyRing:
    """Read a key file, in which each line has a key ID, a space and 64 hexadecimal digits.

    The last key is the current one. Blank lines and lines that start with # are ignored.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is invalid. The message never includes the contents of a line.
    """
    keys: dict[int, bytes] = {}
    with open(path, encoding="ascii", errors="replace") as file:
        for number, line in enumerate(file, 1):
            text = line.strip()
            if not text or text.startswith("#"):
                continue
            match = re.fullmatch(r"(\d{1,10})\s+([0-9a-fA-F]{64})", text)
            if match is None:
                raise ValueError(
                    f"{path}: line {number} must contain a key id and 64 hex digits, separated by "
                    "a space; correct the line. For a new key, use an unused id and the output of "
                    "`python -c 'import secrets; print(secrets.token_hex(32))'`"
                )
            id = int(match[1])
            if id in keys:
                raise ValueError(
                    f"{path}: line {number} repeats key id {id}; each id must be unique"
                )
            keys[id] = bytes.fromhex(match[2])
    if not keys:
        raise ValueError(f"{path}: the file contains no keys; add a line of the form 'ID HEX'")
    return KeyRing(keys, list(keys)[-1], path)
