"""Encrypt deduplication keys and failure reasons, which often contain data from the item's body.

Deduplication keys are encrypted with AES-SIV, which is deterministic, so the C core can compare
them without decrypting. Their encryption key comes from `KeyRing.dedup_secret` and does not change
on rotation.

A failure reason is the text that explains why an item was nacked or dead-lettered. It is encrypted
like a body and stored in base64, because the C core expects UTF-8 without NUL.
"""

import base64
import contextlib
from typing import Any

from mpqueue._util.extras import library
from mpqueue.codecs.encrypted import _Bound
from mpqueue.codecs.keys import KeyRing, KeyState
from mpqueue.codecs.plain import Bytes
from mpqueue.exceptions import KeyMismatch

PREFIX = "aes:"
UNREADABLE = "(cannot be decrypted)"
# Reasons are cut to this many bytes, so that their encrypted, base64-encoded form fits the core's
# limit of 1,000 bytes.
REASON_MAX = 690
_FIXED_REASONS = ("parked", "rejected", "cannot be decoded", "attempts")


class FieldCipher:
    """Encrypts and decrypts the deduplication keys and failure reasons of a queue. Thread-safe."""

    def __init__(self, ring: KeyRing, key_state: KeyState, queue: object = None) -> None:
        """Derive the ciphers from the user's encryption keys in `ring`.

        `key_state` is the queue's record of its keys. The caller must already have called
        `ring.verify(key_state, ...)`. Pass the open `queue` to let the cipher notice when another
        process rotates the keys, so that later failure reasons are encrypted with the new key.
        """
        aead = library("cryptography.hazmat.primitives.ciphers.aead", "crypto")
        self._invalid = library("cryptography.exceptions", "crypto").InvalidTag
        self._dedup = aead.AESSIV(ring.dedup_key(key_state))
        # Use the codec name "reason". The authentication tag covers the name, so an encrypted
        # reason cannot be passed off as a body.
        self._reasons: _Bound[Any] = _Bound("reason", Bytes(), ring, key_state[0], queue)
        self._writer, self._uuid = self._reasons, key_state[0]

    def encrypt_key(self, key: bytes) -> bytes:
        """Return the stored form of a deduplication key, which is 16 bytes longer."""
        return bytes(self._dedup.encrypt(key, None))

    def decrypt_key(self, stored: bytes) -> bytes | None:
        """Return the deduplication key, or None if `stored` is not authentic."""
        try:
            return bytes(self._dedup.decrypt(stored, None))
        except self._invalid, ValueError:
            return None

    def encrypt_reason(self, reason: str) -> str:
        """Truncate a reason to REASON_MAX bytes, encrypt it and return it as text.

        mpqueue's own reasons, such as "parked", reveal no item data and are returned unchanged.
        """
        if reason in _FIXED_REASONS:
            return reason
        data = reason.encode("utf-8", "backslashreplace")[:REASON_MAX]
        # The keys may have been rotated since this consumer started, so read the key file again and
        # encrypt with its current key. If there is no key file, refresh() below switches to the
        # newest key that the queue has recorded.
        if (ring := self._writer._ring.reloaded()) != self._writer._ring:
            self._writer = _Bound("reason", Bytes(), ring, self._uuid)
        with contextlib.suppress(KeyMismatch):  # A missing key must not prevent a nack.
            self._writer._key.refresh()
        return PREFIX + base64.b64encode(self._writer.encrypt(data)).decode()

    def decrypt_reason(self, stored: str) -> str:
        """Return the decrypted reason, or UNREADABLE if decryption fails.

        A reason that was stored without encryption is returned unchanged.
        """
        if not stored.startswith(PREFIX):
            return stored
        try:
            data = self._reasons.decode(base64.b64decode(stored.removeprefix(PREFIX)))
        except ValueError, KeyMismatch:
            return UNREADABLE
        return str(data, "utf-8", "ignore")
