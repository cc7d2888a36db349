"""Compare the content of items that have the same ID."""

from collections.abc import Mapping

from mpqueue._native import xxh64


def checksum(body: bytes, headers: Mapping[str, str] | None) -> str:
    """Return a hash of a body and its headers as 16 hexadecimal digits.

    Exports contain the result, so the algorithm must not change. The hash has no secret key, so
    anyone could use it to confirm a guess of the body. An encrypted queue must therefore not store
    the checksum of a plaintext in readable form.
    """
    seed = xxh64(ascii(sorted(headers.items())).encode()) if headers else 0
    return xxh64(body, seed).to_bytes(8).hex()
