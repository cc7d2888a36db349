"""Decide from INFO and CONFIG GET whether a server is safe. This module performs no I/O."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from redis import exceptions as errors

from mpqueue.forward.sink import SinkRefused


def major_version(info: dict[str, Any]) -> int:
    """Return the server's major version, or 0 if it is unknown."""
    return int(str(info.get("redis_version", 0)).partition(".")[0])


def unreadable(settings: dict[str, str], info: dict[str, Any], policy: str) -> Iterator[str]:
    """Yield a phrase for `Sink.unverified` for each setting that the server did not reveal."""
    if not info:
        yield "whether the server is a primary, because INFO is not permitted"
    if not policy:
        yield "whether the server evicts keys, because INFO is not permitted"
    if "appendfsync" not in settings:
        yield "when the server syncs to disk, because CONFIG is not permitted"


def refuse_weak(eviction_policy: str, info: dict[str, Any]) -> None:
    """Raise SinkRefused if the server may evict the stream or cannot reveal missing entries."""
    if not (eviction_policy and info):
        raise SinkRefused(
            "cannot check the server's role, version and maxmemory-policy; "
            "permit the INFO command, or pass --allow-weak"
        )
    if eviction_policy.startswith("allkeys"):
        raise SinkRefused(
            f"maxmemory-policy is {eviction_policy}, so Redis may evict the stream; run "
            "CONFIG SET maxmemory-policy noeviction, or pass --allow-weak"
        )
    if 0 < major_version(info) < 7:
        raise SinkRefused(
            f"Redis {info['redis_version']} does not count the entries that were added to a "
            "stream, so a loss could go unnoticed; upgrade to Redis 7, or pass --allow-weak"
        )


def weak_persistence(settings: dict[str, str], info: dict[str, Any]) -> tuple[str, str] | None:
    """Return (cause, remedy) if a crash of the server can lose many entries, or else None.

    The remedy is an argument for CONFIG SET, such as "appendonly yes".
    """
    # Redis reports the append-only file as disabled while it is loading that file.
    disabled = info.get("aof_enabled") == 0 and not info.get("loading")
    if settings.get("appendonly") == "no" or disabled:
        return "the server has no append-only file", "appendonly yes"
    if settings.get("appendfsync") == "no":
        return "appendfsync is no", "appendfsync everysec"
    if settings.get("no-appendfsync-on-rewrite") == "yes":
        return "no-appendfsync-on-rewrite is yes", "no-appendfsync-on-rewrite no"
    return None


@contextmanager
def if_permitted() -> Iterator[None]:
    """Ignore an error reply, except BUSY, which is temporary and does not mean "forbidden"."""
    try:
        yield
    except errors.ResponseError as error:
        if str(error).startswith("BUSY"):
            raise
