"""Support for --key-file.

The functions in this module apply only the encryption layer of a codec. For example, they read and
write the items of a "json+aes" queue as serialized JSON.
"""

import argparse
import contextlib
import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import mpqueue
from mpqueue import _native
from mpqueue._model import extension, layout, once
from mpqueue._util.paths import absolute
from mpqueue.cli.support import arguments, exit_codes, output, queues
from mpqueue.codecs import Aes, Bytes, Codec, registry
from mpqueue.codecs.encrypted import DEAD_LETTER_ADVICE, is_encrypted, without_encryption
from mpqueue.codecs.fields import FieldCipher
from mpqueue.exceptions import CodecError, KeyMismatch

if TYPE_CHECKING:
    from mpqueue.reader import Inspection, QueueRecord

_DECRYPTED = "MPQUEUE_DECRYPTED"


def _file_name(text: str) -> str:
    # `--key-file "$FILE"` passes "" if $FILE is unset. Refuse that, so that it does not silently
    # turn encryption off.
    if not text:
        raise argparse.ArgumentTypeError("the name is empty; name a file or unset MPQUEUE_KEY_FILE")
    return text


def add_key_file(parser: argparse.ArgumentParser) -> None:
    """Add the --key-file option."""
    parser.add_argument(
        "--key-file",
        metavar="FILE",
        type=_file_name,
        default=os.environ.get("MPQUEUE_KEY_FILE"),
        help='file of encryption keys, one "ID HEX" pair per line; the last key encrypts new items '
        "(default: $MPQUEUE_KEY_FILE)",
    )


def add_allow_plaintext(parser: argparse.ArgumentParser) -> None:
    """Add the --allow-plaintext option of the subcommands that print decrypted data."""
    parser.set_defaults(prints_decrypted=True)
    parser.add_argument(
        "--allow-plaintext",
        action="store_true",
        help="allow the decrypted output to be stored in an unencrypted queue",
    )


@contextlib.contextmanager
def protect_jobs(args: argparse.Namespace) -> Iterator[None]:
    """Within the block, set an environment variable that tells jobs that their input is decrypted.

    If a job then runs `put` or `import` without an encryption key, that command refuses to store
    anything. The variable is set only with --key-file and without --allow-plaintext.
    """
    with contextlib.ExitStack() as stack:
        if args.key_file and not args.allow_plaintext and not os.environ.get(_DECRYPTED):
            os.environ[_DECRYPTED] = "1"
            stack.callback(os.environ.pop, _DECRYPTED, None)
        yield


def require_key_in_job(args: argparse.Namespace) -> None:
    """Raise UsageError if this command has no key file but runs in a job with decrypted input.

    Such a job is recognized by the environment variable that `protect_jobs` sets.
    """
    if args.key_file is None and os.environ.get(_DECRYPTED):
        raise exit_codes.UsageError(
            f"{args.path}: this command was started to process decrypted items, but it has no key, "
            "so they would be stored as plaintext. Use an encrypted queue and pass --key-file. To "
            "allow plaintext, pass --allow-plaintext to the parent `mpqueue exec` or `mpqueue "
            f"work`. If the parent is `mpqueue forward`, unset {_DECRYPTED} in the sink's command"
        )


def check(path: str, name: str, key_file: str | None) -> None:
    """Raise KeyMismatch if an encrypted queue has no key file or an unencrypted queue has one.

    `name` is the codec name stored in the queue. An unneeded key file is an error because anyone
    who can write to the directory could replace an encrypted queue with an unencrypted one.
    Ignoring the key file would then turn encryption off without the user noticing.
    """
    if key_file is None and is_encrypted(name):
        raise KeyMismatch(
            f"{path}: the queue is encrypted (codec {name}), but no key was given; pass --key-file "
            "or set MPQUEUE_KEY_FILE"
        )
    if key_file is not None and not is_encrypted(name):
        raise KeyMismatch(
            f"{path}: a key was given, but the queue is not encrypted (codec {name}); if that is "
            "expected, omit --key-file and unset MPQUEUE_KEY_FILE"
        )


def codec(name: str, key_file: str, inner: Codec[Any] | None = None) -> Aes[Any]:
    """Return a codec that encrypts and decrypts with the keys in `key_file`.

    `name` is the queue's codec name. The codec `inner` converts between values and plaintext. By
    default, values are the plaintext bytes.

    Raises UsageError if the key file is invalid or the cryptography package is missing.
    """
    if inner is None:
        inner = Bytes()
        inner.name = without_encryption(name)
    with exit_codes.as_usage_error(ImportError, TypeError, ValueError):
        return Aes(inner, key_file=key_file)


def stored_codec(path: str) -> str:
    """Return the codec name that is stored in the queue at `path`."""
    return _native.read_meta(os.fsencode(absolute(path)))[1] or "bytes"


def _parent_queue(path: str) -> str | None:
    """If `path` is a dead-letter queue, return the path of the queue that it belongs to."""
    parent, name = os.path.split(os.path.realpath(path))
    return parent if name == "dead" and os.path.isfile(f"{parent}/meta") else None


def refuse_dead_letters(path: str) -> None:
    """Raise UsageError if the encrypted queue at `path` is a dead-letter queue."""
    if parent := _parent_queue(path):
        raise exit_codes.UsageError(
            f"{path}: encrypted dead letters cannot be consumed directly; read them with "
            f"`mpqueue export`, or move them back with `mpqueue dead retry {parent}`"
        )


def open_queue(
    path: str, key_file: str | None, *, decoded: bool = False, inner: Codec[Any] | None = None
) -> mpqueue.Queue[Any]:
    """Open an existing queue, with the encryption keys in `key_file` if that is given.

    By default, item values are plaintext bytes. If `decoded` is true, the queue's codec decodes
    them. For an encrypted queue, a given `inner` codec decodes them instead, whatever `decoded` is.

    Raises KeyMismatch as `check` does, and UsageError for an encrypted dead-letter queue.
    """
    name = stored_codec(path)
    check(path, name, key_file)
    if key_file is None:
        return mpqueue.Queue(path, create=False) if decoded else queues.open_raw(path)
    refuse_dead_letters(path)
    if decoded and inner is None:
        inner = registry.recorded(without_encryption(name), path)
    return mpqueue.Queue(path, create=False, codec=codec(name, key_file, inner))


def create(path: str, key_file: str | None, options: dict[str, Any]) -> mpqueue.Queue[Any]:
    """Like `queues.create`, but add encryption to the codec if a key file is given."""
    if key_file is None:
        return queues.create(path, options)
    aes = codec(options.get("codec", "bytes"), key_file)
    return queues.create(path, {**options, "codec": aes}, raw=False)


def open_or_create(path: str, key_file: str | None, **defaults: Any) -> mpqueue.Queue[Any]:
    """Like `open_queue`, but create a missing queue and report that on stderr.

    The options of a new queue come from the environment, falling back to `defaults`.

    Raises UsageError if `path` is a dead-letter queue. Items cannot be put there directly, because
    a dead letter must have a failure reason and be encrypted with the keys of its main queue.
    """
    if parent := _parent_queue(path):
        raise exit_codes.UsageError(
            f"{path}: items cannot be added to a dead-letter queue; add them to {parent} instead"
        )
    if queues.exists(path):
        name = stored_codec(path)
        check(path, name, key_file)
        return create(path, key_file, {} if key_file is None else {"codec": name})
    options = defaults | arguments.environment_options()
    if key_file is None:
        check(path, options.get("codec", "bytes"), None)
    queue = create(path, key_file, options)
    if queue._created:  # Another process may have created it first.
        output.report(f"{queue.path}: created a new queue")
    return queue


class Decryptor(NamedTuple):
    """The ciphers that decrypt the items which are read directly from a queue's files."""

    bodies: Codec[bytes]
    fields: FieldCipher
    # Whether the queue's file `meta` lists any encryption keys. This is false for a dead-letter
    # queue that was copied or moved out of its main queue.
    keys_recorded: bool


def reader(view: Inspection, key_file: str | None) -> Decryptor | None:
    """Return a Decryptor for the queue that `view` inspects, or None if `key_file` is None.

    If the queue is encrypted and `key_file` is None, print a notice on stderr. If a key file is
    given, raise KeyMismatch unless the queue is encrypted and the keys match.
    """
    meta, path = view.meta, os.fspath(view.path)
    name = meta.options["codec"]
    if key_file is None:
        if is_encrypted(name):
            output.report(
                f"{path}: items are encrypted and shown as stored; pass --key-file to decrypt them"
            )
        return None

    check(path, name, key_file)
    if parent := _parent_queue(path):  # Dead letters are encrypted with the parent queue's keys.
        with mpqueue.inspect(parent) as parent_view:
            return reader(parent_view, key_file)
    aes = codec(name, key_file)
    key_state = (meta.files_uuid, name, meta.encryption_keys, meta.dedup_mask)
    aes.ring.verify(key_state, path)
    fields = FieldCipher(aes.ring, key_state)
    return Decryptor(aes.bind(meta.files_uuid), fields, bool(meta.encryption_keys))


def codec_field(codec: str) -> dict[str, str]:
    """Return the JSON field `body_codec`, which names the codec of the decrypted bodies.

    The result is empty if the bodies are plain bytes. `put` and `import` accept a line with this
    field only if the destination queue has the same codec or the codec "bytes". The field `codec`,
    which exports have, is stricter: a queue of plain bytes refuses a line with `"codec": "json"`.
    """
    name = without_encryption(codec)
    return {} if name == "bytes" else {"body_codec": name}


def encoding_fields(view: Inspection, decryptor: Decryptor | None) -> dict[str, object]:
    """Return the fields that tell the reader of a JSON line how its body is encoded or encrypted.

    The possible fields are `codec`, `body_codec` and `ciphertext`. `import` uses them to refuse
    ciphertext, and to avoid storing decrypted items in an unencrypted queue.
    """
    name = view.meta.options["codec"]
    if not is_encrypted(name):
        return {**codec_field(name)}
    if decryptor is None:
        return {"ciphertext": True}
    return {"codec": name, "body_codec": without_encryption(name)}


def decrypted_body(record: QueueRecord, decryptor: Decryptor | None) -> bytes:
    """Decrypt and return the record's body, or return it as stored if `decryptor` is None.

    Raises CodecError if the body cannot be decrypted.
    """
    if decryptor is None:
        return record.body
    try:
        return decryptor.bodies.decode(record.body)
    except (ValueError, KeyMismatch) as error:
        moved = f"the directory has no encryption keys of its own. {DEAD_LETTER_ADVICE}"
        cause = str(error) if decryptor.keys_recorded else moved
        raise CodecError(f"item {record.id} cannot be decrypted: {cause}") from None


def decrypted(record: QueueRecord, decryptor: Decryptor | None) -> QueueRecord:
    """Return the record with its body, deduplication key and failure reasons decrypted.

    The record is unchanged if `decryptor` is None. A deduplication key that cannot be decrypted is
    omitted. Raises CodecError if the body cannot be decrypted.
    """
    if decryptor is None:
        return record
    entries = dict(record.extension)
    stored = entries.pop(layout.EXT_KEY, None)
    if stored and (key := decryptor.fields.decrypt_key(stored)):
        entries[layout.EXT_KEY] = key
    if history := entries.get(layout.EXT_HISTORY):
        entries[layout.EXT_HISTORY] = map_failures(history, decryptor.fields.decrypt_reason)
    body = decrypted_body(record, decryptor)
    if (headers := once.for_body(record.headers, record.body, body)) is not record.headers:
        entries[layout.EXT_HEADERS] = extension.pack_headers(headers)
    return record._replace(body=body, headers=headers, extension=entries)


def map_failures(history: bytes, convert: Callable[[str], str]) -> bytes:
    """Return an encoded failure history with `convert` applied to its first and latest reasons."""
    failures = [(at, convert(text).encode()) for at, text in extension.unpack_history(history)]
    return extension.pack_history(*failures) if failures else history
