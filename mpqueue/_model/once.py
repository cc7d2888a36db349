"""The headers `once-id` and `once-check`, which identify the duplicates of an item.

All duplicates of an item have the same `once-id`. If mpqueue sets that header, it also sets
`once-check` to "ID:HASH", where the hash covers the stored body and the other headers. If an
application copies both headers to a different item, the hash no longer matches. `once-id` is then
ignored, so the new item is not mistaken for a duplicate.

In an encrypted queue, the stored body is the ciphertext. Code that encrypts or decrypts an item to
copy it must therefore pass the item's headers through `for_body()`.
"""

import json
from collections.abc import Mapping

from mpqueue._native import xxh64

ID = "once-id"
CHECK = "once-check"


def valid_id(body: bytes, headers: Mapping[str, str]) -> str | None:
    """Return the `once-id` header, or None if it is missing or was copied from a different item."""
    key = headers.get(ID)
    checked_key, _, expected = headers.get(CHECK, "").rpartition(":")
    return None if checked_key == key and expected != digest(body, headers) else key


def digest(body: bytes, headers: Mapping[str, str]) -> str:
    """Return a hash of the body and of every header except `once-id` and `once-check`."""
    others = sorted(pair for pair in headers.items() if pair[0] not in (ID, CHECK))
    seed = xxh64(json.dumps(others).encode()) if others else 0
    return f"{xxh64(body, seed):016x}"


def with_id(key: str, body: bytes, headers: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `headers` with the `once-id` `key` and a matching `once-check`."""
    return {**headers, ID: key, CHECK: f"{key}:{digest(body, headers)}"}


def for_body[H: Mapping[str, str]](headers: H, old: bytes, new: bytes) -> H | dict[str, str]:
    """Return the headers for an item whose body is converted from `old` to `new`.

    If `once-check` matches `old`, the result has one that matches `new`. Otherwise, the result is
    `headers` itself.
    """
    if CHECK in headers and ID in headers and old != new:
        key = headers[ID]
        if headers[CHECK] == f"{key}:{digest(old, headers)}":
            return with_id(key, new, headers)
    return headers


def for_sink(
    item_id: str, stored: bytes, sent: bytes, headers: Mapping[str, str], moved: bool
) -> Mapping[str, str]:
    """Return the headers with which to forward an item to a broker, database or file.

    `stored` is the item's stored body, and `sent` is the body that the sink receives. They differ
    if the forwarder decrypts the item.

    Programs that read from a sink detect duplicates by the `once-id` header alone, and do not
    verify `once-check`. The `once-id` header is set to `item_id`, the item's original ID, in two
    cases:

    - The application copied the header from a different item.
    - The header is missing and `moved` is true. `moved` means that the item is sent under a new ID,
      because it was requeued or restored from a backup.
    """
    if not moved and ID not in headers:
        return headers
    return {**for_body(headers, stored, sent), ID: valid_id(stored, headers) or item_id}
