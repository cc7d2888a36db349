"""Find out whether a NATS stream would discard unread messages or reject new ones."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from nats.js import api

from mpqueue.forward.record import Record

_OVERHEAD = 512


async def find_consumers(
    request: Callable[..., Awaitable[Any]], subject: str
) -> set[tuple[str, str]]:
    """Return the name and creation time of each permanent consumer of the queue's subject.

    Temporary consumers do not count. If one expires, a stream with interest retention discards
    the messages that the consumer has not read.
    """
    consumers: list[Any] = []
    while page := (await request("CONSUMER.LIST", offset=len(consumers)))["consumers"]:
        consumers += page
    return {
        (each["name"], each["created"])
        for each in consumers
        if each["config"].get("durable_name")
        and not (each["config"].get("inactive_threshold") or each["config"].get("mem_storage"))
        for pattern in each["config"].get("filter_subjects")
        or [each["config"].get("filter_subject") or ">"]
        if _matches(pattern, subject)
    }


def find_weakness(
    config: api.StreamConfig, subject: str, version: tuple[int, ...], clustered: bool
) -> str | None:
    """Describe how the stream could lose messages unnoticed, and the remedy, or return None."""
    shared = config.subjects != [subject] or config.sources
    if config.retention != api.RetentionPolicy.LIMITS and shared:
        return (
            f"the stream {config.name} removes consumed messages and accepts other publishers, so "
            "messages lost in a rollback would appear to be consumed; use limits retention or a "
            f"stream with only the subject {subject}"
        )
    if config.storage == api.StorageType.MEMORY:
        return (
            f"the stream {config.name} is stored in memory, so a restart would empty it; use file "
            "storage"
        )
    if limit := _discarding_limit(config, version):
        return (
            f"the stream {config.name} discards unread messages when it reaches {limit}; remove "
            "the limit, replace it with max_msgs and discard=new (max_bytes with discard=new is "
            "safe only in NATS 2.10.5 or later)"
        )
    # The client may be connected to another server of the cluster, so it would not notice a restart
    # of the only server that stores the stream.
    if clustered and config.num_replicas == 1:
        return (
            f"the stream {config.name} has one replica in a cluster, so messages lost in a restart "
            f"of its server could appear to be purged; run nats stream edit {config.name} "
            "--replicas 3"
        )
    if clustered and version < (2, 10):
        return (
            f"the cluster has a server with NATS {version[0]}.{version[1]}, which cannot sync "
            "every write, so a power cut on one replica can lose confirmed messages; upgrade to "
            "2.10 or later and set sync_interval: always"
        )
    return None


def _discarding_limit(config: api.StreamConfig, version: tuple[int, ...]) -> str | None:
    """Return the limit at which the stream drops its oldest messages, if it has one."""
    names = [] if config.discard == api.DiscardPolicy.NEW else ["max_msgs", "max_bytes"]
    if version < (2, 10, 5):
        # These servers admit a message without counting its overhead, and then remove the oldest
        # messages to get back under the limit.
        names.append("max_bytes")
    names.append("max_age")
    if not config.discard_new_per_subject:
        names.append("max_msgs_per_subject")
    for name in names:
        if (getattr(config, name) or -1) > 0:
            return f"{name}={getattr(config, name)}"
    return None


def has_capacity(config: api.StreamConfig, state: api.StreamState, batch: Sequence[Record]) -> bool:
    """Return whether the batch fits in the stream with a wide margin for other publishers.

    The result is always True unless the stream rejects new messages at a size or count limit.
    """
    bounded = (config.max_bytes or -1) > 0 or (config.max_msgs or -1) > 0
    if not bounded or config.discard != api.DiscardPolicy.NEW:
        return True
    size = sum(map(message_size, batch))
    return all(
        not limit or limit < 0 or now + 4 * more < limit
        for now, more, limit in (
            (state.bytes, size, config.max_bytes),
            (state.messages, len(batch), config.max_msgs),
        )
    )


def message_size(record: Record) -> int:
    """Return an upper bound on the size of the record's message, in bytes."""
    headers = len(json.dumps(dict(record.headers))) if record.headers else 0
    return len(record.body) + headers + _OVERHEAD


def _matches(pattern: str, subject: str) -> bool:
    """Return whether a subject matches a filter with the wildcards * and >."""
    wildcards = {"*": "[^.]+", ">": ".+"}
    tokens = (wildcards.get(token) or re.escape(token) for token in pattern.split("."))
    return re.fullmatch(r"\.".join(tokens), subject) is not None
