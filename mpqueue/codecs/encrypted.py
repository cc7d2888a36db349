"""A codec that encrypts the output of another codec with AES-256-GCM.

Layout of a stored item (offset, size and contents, with little-endian integers)::

    0   u32   format version (1)
    4   u32   key ID
    8   16    session salt
    24  12    nonce
    36  n     ciphertext, the same length as the plaintext
        16    authentication tag

Invariants:

E1  Items are encrypted with a session key, derived from the user's key by HKDF-SHA256 with the
    queue's UUID and a random 128-bit salt. A session covers up to `SESSION` items of one codec
    object in one process. No persistent state is involved, so a fork, a restored backup or a power
    cut cannot cause a session key to be reused.
E2  A nonce is 96 random bits. The probability of a repeated nonce is below 2^-57 for one session
    and below 2^-28 for 2^48 items.
E3  The tag also authenticates the 36-byte header, the queue's UUID and the codec name. The sequence
    number is assigned after encryption and is not covered. An attacker who can write the files can
    therefore drop, repeat or reorder items, but cannot forge or modify a body.
"""

import os
import struct
from collections.abc import Buffer, Mapping
from functools import cached_property, lru_cache
from typing import Any, Literal, TypedDict, Unpack, overload

from mpqueue._native import body_of
from mpqueue._util.extras import library
from mpqueue._util.paths import absolute
from mpqueue.codecs.base import Base, Codec
from mpqueue.codecs.keys import KEY_BYTES, KeyRing, ProducerKey, read_keys


def is_encrypted(name: str) -> bool:
    """Return whether the named codec encrypts items."""
    return name.endswith(_SUFFIX)


def without_encryption(name: str) -> str:
    """Return a codec's name without its encryption layer, such as "json" for "json+aes"."""
    return name.removesuffix(_SUFFIX)


class _Keys(TypedDict, total=False):
    keys: Mapping[int, bytes] | None
    current: int | None
    key_file: str | bytes | os.PathLike[str] | os.PathLike[bytes] | None


_SUFFIX = "+aes"
FORMAT_VERSION = 1
SALT_BYTES = 16
NONCE_BYTES = 12
TAG_BYTES = 16
HEAD = struct.Struct(f"<II{SALT_BYTES}s{NONCE_BYTES}s")
SESSION = 1 << 20
_CACHE_SIZE = 256
DEAD_LETTER_ADVICE = (
    "Dead letters can be decrypted only inside their original queue or a backup of it, so return "
    "a copied or moved dead-letter queue to QUEUE/dead and read it with `mpqueue export`"
)


class Aes[T](Base):
    """Encrypts each item with AES-256-GCM after encoding it with another codec.

    Encryption adds 52 bytes per item. Keys are never pickled and never appear in messages. To pass
    a queue to a spawned process, use `key_file`, which the child reads again by absolute path.

    Args:
        inner: The codec to wrap, or its name. To compress as well, use ``Aes(Zstd("json"), ...)``.
        keys: A mapping from key ID (0 to 2^32 - 1) to a key of 32 random bytes.
        current: The ID of the key that encrypts new items. Required if there are several keys.
        key_file: A file with one "ID HEX" line per key, used instead of `keys` and `current`. The
            last key in the file encrypts new items. If an item needs an unknown key, the file
            is read again.

    Raises:
        ImportError: The ``crypto`` extra is not installed.
        OSError: The key file cannot be read.
        TypeError: The combination of arguments is invalid, or a key is not bytes.
        ValueError: A key, a key ID or the key file is invalid.

    Example::

        q = mpqueue.Queue("payments", codec=Aes("json", key_file="queue.keys"))
    """

    @overload
    def __init__(
        self: Aes[bytes], inner: Literal["bytes"] = ..., **keys: Unpack[_Keys]
    ) -> None: ...
    @overload
    def __init__(self, inner: Codec[T], **keys: Unpack[_Keys]) -> None: ...
    @overload
    def __init__(self: Aes[Any], inner: str, **keys: Unpack[_Keys]) -> None: ...

    def __init__(
        self,
        inner: Codec[T] | str = "bytes",
        *,
        keys: Mapping[int, bytes] | None = None,
        current: int | None = None,
        key_file: str | bytes | os.PathLike[str] | os.PathLike[bytes] | None = None,
    ) -> None:
        library("cryptography.hazmat.primitives.ciphers.aead", "crypto")
        if isinstance(inner, str):
            from mpqueue.codecs.registry import lookup

            inner = lookup(inner)
        if (keys is None) == (key_file is None) or (key_file is not None and current is not None):
            raise TypeError(
                "Aes requires either keys= or key_file=, but not both; current= is allowed only "
                "with keys=, because the last key in a key file is the current one"
            )
        self.name = f"{inner.name}{_SUFFIX}"
        self._init_call = None  # Discard the arguments that Base saved, which can include the keys.
        self.inner = inner
        self.key_file = None if key_file is None else absolute(key_file)
        self.ring = KeyRing(keys, current) if keys is not None else read_keys(self.key_file or "")

    @cached_property
    def ring(self) -> KeyRing:
        """The encryption keys.

        :meta private:
        """
        # __init__() normally sets `ring`. This code runs only if _unpickle() could not load the
        # keys.
        return read_keys(self.key_file or "")

    def bind(self, uuid: str) -> Codec[T]:
        """Return a codec that encrypts and decrypts the items of one queue.

        `Queue` calls this automatically. Call it yourself to decrypt bodies read by `inspect()`.

        Args:
            uuid: The ``meta.files_uuid`` attribute of an inspection of the queue.

        Returns:
            A codec whose ``encode()`` encrypts and whose ``decode()`` decrypts.
        """
        return _Bound(self.name, self.inner, self.ring, uuid)

    def _bind_to_queue(self, queue: Any) -> Codec[T]:
        """Like bind(), but the result also notices the key rotations of the open `queue`."""
        return _Bound(self.name, self.inner, self.ring, queue._files_uuid, queue)

    def encode(self, value: T, /) -> Buffer:
        """Refuse to encrypt, because this codec is not bound to a queue.

        Args:
            value: Ignored.

        Returns:
            Nothing, because the call always fails.

        Raises:
            TypeError: This method always raises it. Use the codec that `bind` returns instead.
        """
        raise TypeError("Aes is not bound to a queue; pass it to Queue(codec=...) or call bind()")

    def decode(self, body: bytes, /) -> T:
        """Refuse to decrypt, because this codec is not bound to a queue.

        Args:
            body: Ignored.

        Returns:
            Nothing, because the call always fails.

        Raises:
            TypeError: This method always raises it. Use the codec that `bind` returns instead.
        """
        raise TypeError("Aes is not bound to a queue; pass it to Queue(codec=...) or call bind()")

    def __reduce__(self) -> tuple[Any, ...]:
        if self.key_file is None:
            raise TypeError(
                "cannot pickle a codec created with keys=, because that would expose the keys; "
                "use key_file="
            )
        return _unpickle, (type(self), self.inner, self.key_file)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Aes) and (self.inner, self.ring) == (other.inner, other.ring)

    __hash__ = Base.__hash__

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.inner!r}, {vars(self).get('ring', self.key_file)!r})"


def _unpickle[T](kind: type[Aes[T]], inner: Codec[T], key_file: str) -> Aes[T]:
    """Rebuild a codec. If the keys cannot be loaded, defer the error until the codec is used.

    Raising here would hang a `multiprocessing.Pool`, which waits forever for a task that its worker
    could not unpickle.
    """
    try:
        return kind(inner, key_file=key_file)
    except ImportError, OSError, ValueError:
        codec = object.__new__(kind)
        codec.name, codec.inner, codec.key_file = f"{inner.name}{_SUFFIX}", inner, key_file
        return codec


class _Session:
    """A derived key for up to SESSION items, and the header bytes that those items share."""

    def __init__(self, pid: int, key_id: int, head: bytes, cipher: Any) -> None:
        self.pid = pid
        self.key_id = key_id
        self.head = head
        self.cipher = cipher
        # The number of items that this key may still encrypt. Concurrent threads may exceed the
        # limit slightly, which barely changes the probability of a repeated nonce (see E2 in the
        # module docstring).
        self.left = SESSION


class Ciphertext(bytes):
    """A body that was already encrypted for the queue into which it is put."""


class _Bound[T]:
    """An `Aes` codec that is bound to one queue. It is thread-safe."""

    def __init__(
        self, name: str, inner: Codec[T], ring: KeyRing, uuid: str, queue: Any = None
    ) -> None:
        aead = library("cryptography.hazmat.primitives.ciphers.aead", "crypto")
        self.name = name
        self._inner = inner
        self._ring = ring
        self._key = ProducerKey(ring, queue)
        self._uuid = bytes.fromhex(uuid)
        self._context = self._uuid + name.encode()
        self._cipher_of = aead.AESGCM
        self._invalid = library("cryptography.exceptions", "crypto").InvalidTag
        self._session: _Session | None = None
        self._cached_cipher = lru_cache(_CACHE_SIZE)(self._cipher)

    def encode(self, value: T, /) -> bytes:
        """Encode `value` with the inner codec and encrypt the result with the current key."""
        if isinstance(value, Ciphertext):
            return value
        return self.encrypt(self.plaintext(value))

    def plaintext(self, value: T) -> bytes:
        """Encode `value` without encrypting it. Raise KeyMismatch if the current key is retired."""
        self._key.refresh()
        return body_of(self._inner.encode(value))

    def encrypt(self, plain: bytes) -> bytes:
        """Encrypt the output of the inner codec. The result is different each time."""
        session = self._session
        if (
            session is None
            or session.left <= 0
            or session.pid != os.getpid()
            or session.key_id != self._key.id
        ):
            session = self._session = self._new_session()
        session.left -= 1
        nonce = os.urandom(NONCE_BYTES)
        head = session.head + nonce
        sealed: bytes = session.cipher.encrypt(nonce, plain, head + self._context)
        return head + sealed

    def decode(self, body: bytes, /) -> T:
        """Authenticate and decrypt `body`, then decode the result with the inner codec."""
        return self._inner.decode(self.decrypt(body))

    def decrypt(self, body: bytes) -> bytes:
        """Authenticate and decrypt `body` without decoding it."""
        if len(body) < HEAD.size + TAG_BYTES:
            raise ValueError(
                f"the body has {len(body)} bytes, which is too short for an encrypted item"
            )
        form, id, salt, nonce = HEAD.unpack_from(body)
        if form != FORMAT_VERSION:
            raise ValueError(
                f"the body is not an encrypted item of format version {FORMAT_VERSION}; its "
                f"version field is {form}"
            )
        head = bytes(body[: HEAD.size])
        cipher = self._cached_cipher(id, salt)
        try:
            plain = cipher.decrypt(nonce, memoryview(body)[HEAD.size :], head + self._context)
        except self._invalid:
            raise ValueError(
                "authentication failed: the item was modified, or was not encrypted with key "
                f"{id} for this queue. {DEAD_LETTER_ADVICE}"
            ) from None
        return bytes(plain)

    def _new_session(self) -> _Session:
        salt = os.urandom(SALT_BYTES)
        id = self._key.id
        head = HEAD.pack(FORMAT_VERSION, id, salt, b"")[:-NONCE_BYTES]
        return _Session(os.getpid(), id, head, self._cipher(id, salt))

    def _cipher(self, id: int, salt: bytes) -> Any:
        key = self._ring.derive(id, self._uuid + salt, b"mpqueue aes-256-gcm 1", KEY_BYTES)
        return self._cipher_of(key)
