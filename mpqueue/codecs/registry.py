"""Look up codecs by name and select the codec for a queue.

The codec name that a queue records is untrusted, because anyone who can write the queue's files can
change it. It can therefore select only a codec in `_SAFE`, with or without "+zstd". These codecs
execute no code while decoding. The caller must request any other codec explicitly.
"""

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn

from mpqueue._native import Item, Queue
from mpqueue._util import log
from mpqueue._util.extras import load_plugin
from mpqueue.codecs.arrays import Numpy
from mpqueue.codecs.base import Codec
from mpqueue.codecs.compressed import Zstd
from mpqueue.codecs.encrypted import HEAD, Aes, is_encrypted, without_encryption
from mpqueue.codecs.fields import FieldCipher
from mpqueue.codecs.keys import KeyState, register_keys
from mpqueue.codecs.packed import Msgpack
from mpqueue.codecs.plain import Bytes, FiniteJson, Json, UnsafePickle
from mpqueue.exceptions import CodecError, KeyMismatch, OptionsMismatch

_GROUP = "mpqueue.codecs"
_NAME_MAX = 31
_ZSTD = "+zstd"
_SAFE: dict[str, Callable[[], Codec[Any]]] = {
    "bytes": Bytes,
    "json": Json,
    "msgpack": Msgpack,
    "numpy": Numpy,
}
_NAMED: dict[str, Callable[[], Codec[Any]]] = {**_SAFE, "unsafe-pickle": UnsafePickle}


def name_of(codec: object) -> str:
    """Validate and return the name of `codec`, which may be a codec object or a name."""
    name = codec if isinstance(codec, str) else getattr(codec, "name", None)
    if not isinstance(name, str):
        raise TypeError(
            f"codec must be a name or an object with name, encode and decode, got {codec!r}"
        )
    if not (0 < len(name) <= _NAME_MAX and name.isascii() and name.isprintable()):
        raise ValueError(
            f"a codec name must be 1 to {_NAME_MAX} printable ASCII characters, got {name!r}"
        )
    return name


def check(codec: Codec[Any] | str) -> Codec[Any]:
    """Validate and return a codec object, looking it up first if `codec` is a name."""
    if isinstance(codec, str):
        return lookup(codec)
    name_of(codec)
    for method in ("encode", "decode"):
        if isinstance(codec, type) or not callable(getattr(codec, method, None)):
            raise TypeError(
                "codec must be an object with name, encode and decode (an instance, not a class), "
                f"got {codec!r}"
            )
    return codec


def lookup(name: str) -> Codec[Any]:
    """Return the codec with the given name.

    Args:
        name: The name of a built-in codec or of an entry point in the group ``mpqueue.codecs``,
            optionally followed by "+zstd". An entry point must refer to a codec of the same name,
            or to a callable that takes no arguments and returns one.

    Raises:
        ValueError: The name is unknown, or several packages register it.
        ImportError: The codec needs a library that is not installed.
        KeyMismatch: The name ends in "+aes". Create an `Aes` object with the keys instead.
    """
    if is_encrypted(name):
        raise KeyMismatch(
            f"codec {name!r} needs encryption keys; use codecs.Aes({without_encryption(name)!r}, "
            "key_file=...)"
        )
    if name.endswith(_ZSTD):
        return Zstd(lookup(name.removesuffix(_ZSTD)))
    if name in _NAMED:
        return _NAMED[name]()
    name_of(name)
    if (codec := load_plugin(_GROUP, name)) is not None:
        if isinstance(codec, type) or not hasattr(codec, "encode"):
            codec = codec()
        found = check(codec)
        if found.name != name:
            raise ValueError(
                f"the entry point {name!r} provides a codec with another name, {found.name!r}; "
                "the names must match"
            )
        return found
    hint = " The pickle codec is named 'unsafe-pickle'." if name == "pickle" else ""
    known = ", ".join((*_NAMED, "any of them with +zstd"))
    raise ValueError(
        f"unknown codec {name!r}; use {known}, or an entry point in the group {_GROUP}.{hint}"
    )


def is_safe(name: str) -> bool:
    """Return whether `name` is a built-in codec that cannot run code while it decodes an item."""
    return name.removesuffix(_ZSTD) in _SAFE


def recorded(name: str, path: str) -> Codec[Any]:
    """Return the codec that a queue has recorded, when the caller did not specify one.

    Raises:
        OptionsMismatch: The codec must be requested explicitly.
        KeyMismatch: The queue is encrypted.
        ImportError: The codec needs a library that is not installed.
    """
    if is_encrypted(name):
        raise KeyMismatch(
            f"{path}: the queue has codec = {name!r}, so its items are encrypted; pass "
            f"codec=codecs.Aes({without_encryption(name)!r}, key_file=...), or raw=True to read "
            "the stored bytes"
        )
    if not is_safe(name):
        raise OptionsMismatch(
            f"{path}: the queue has codec = {name!r}, which must be requested explicitly; pass "
            "codec=, or raw=True to read the stored bytes"
        )
    return lookup(name)


def validator(name: str, finite: bool = False) -> Callable[[bytes], object] | None:
    """Return a function that raises if a plaintext body is not valid for the codec `name`.

    Return None if the codec accepts every body, or is unsafe, unknown or not installed. If
    `finite` is true, the function also rejects a JSON number that would be decoded as infinity.
    """
    name = without_encryption(name)
    try:
        if finite and name.removesuffix(_ZSTD) == "json":
            return (FiniteJson() if name == "json" else Zstd(FiniteJson())).decode
        return None if name == "bytes" else recorded(name, "").decode
    except OptionsMismatch, ImportError:
        return None


def warn_if_key_is_unused(name: str, path: str) -> None:
    """Warn if a new queue with the codec `name` is unencrypted although a key file is set."""
    if "MPQUEUE_KEY_FILE" in os.environ and not is_encrypted(name):
        log.warn_caller(
            f"{path}: the new queue is not encrypted, because MPQUEUE_KEY_FILE applies only to the "
            "command line; pass codec=codecs.Aes(key_file=...) to encrypt it, or unset the variable"
        )


def verify(codec: Codec[Any] | None, key_state: KeyState, path: str) -> None:
    """Check, before a handle is opened, that the caller can decode the queue's items.

    If `codec` is None, raise an error unless the queue's stored codec can be selected
    automatically. If it is an `Aes` codec with the stored name, raise KeyMismatch for a wrong or
    missing key. Other codecs are not checked here.
    """
    name = key_state[1]
    if codec is None:
        recorded(name, path)
    elif isinstance(codec, Aes) and codec.name == name:
        codec.ring.verify(key_state, path)


def bind(codec: Codec[Any], queue: Queue[Any]) -> Codec[Any]:
    """Verify the keys of an `Aes` codec and bind it to `queue`. Return other codecs unchanged."""
    if not isinstance(codec, Aes):
        return codec
    queue._cipher = FieldCipher(codec.ring, register_keys(queue, codec.ring), queue)
    return codec._bind_to_queue(queue)


def require_key(queue: Any, body: bytes) -> None:
    """Raise KeyMismatch if `body` could not be decoded because this process missed a key rotation.

    Call this before dead-lettering an item that cannot be decoded. If only the key is missing, the
    item is valid and must stay in the queue.
    """
    if isinstance(codec := queue._codec, Aes) and len(body) >= HEAD.size:
        id = HEAD.unpack_from(body)[1]
        if codec.ring.is_outdated(id, queue._keys()):
            raise KeyMismatch(
                f"{queue.path}: an item needs the queue's key {id}, which this process does not "
                "have; the item stays queued. Add that key and restart the consumer"
            )


class Decoder(NamedTuple):
    """Decodes the items of one queue. The C code calls `decode` and `fail` directly."""

    decode: Callable[[bytes], Any]
    codec: str
    path: str

    def __call__(self, item: Item[Any]) -> Any:
        """Return the decoded body of `item`. Raise CodecError if the body is invalid."""
        try:
            return self.decode(item.body)
        except Exception as error:
            self.fail(item, error)

    def fail(self, item: Item[Any], error: Exception) -> NoReturn:
        """Raise CodecError if an invalid body caused the decoding error, or else raise `error`.

        To find out, decode the body again. If that succeeds, the error had another cause, such as a
        signal handler. A MemoryError is always raised unchanged.
        """
        if not isinstance(error, MemoryError):
            try:
                self.decode(item.body)
            except Exception:
                raise _failure(item, self.codec, self.path, error) from error
        try:
            raise error
        finally:
            # The error's traceback refers to this frame. Delete the locals, or the resulting cycle
            # would keep `item` alive, and thus in flight, until the next garbage collection.
            del item, error


def decode_body(queue: Any, body: bytes, id: str, seq: int) -> Any:
    """Use the queue's codec to decode the stored body of an item that is not in flight."""
    item = SimpleNamespace(body=body, id=id, seq=seq, settled=True)
    return body if queue._decode is None else queue._decode(item)


def _failure(item: Item[Any], name: str, path: str, error: Exception) -> CodecError:
    advice = (
        "The item is this error's `item` attribute. Call error.item.ack() to discard it, "
        "error.item.dead_letter() to dead-letter it, or error.item.nack() to retry it"
    )
    if item.settled:  # An item from peek() also counts as settled.
        advice = "The item is not in flight; to discard it, ack it when it is delivered"
    failure = CodecError(
        f"{path}: item {item.id} cannot be decoded as {name!r}: {type(error).__name__}: {error}"
    )
    # Put the advice in a note, which appears only in a traceback. The command-line tool prints just
    # the message, and adds advice of its own.
    failure.add_note(advice)
    failure.item = item
    failure.id = item.id
    return failure
