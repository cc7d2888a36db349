"""Find out whether a NATS stream would discard messages that nobody has read."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Any

from nats.js import api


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


def discarding_limit(config: api.StreamConfig) -> str | None:
    """Return the limit at which the stream drops its oldest messages, if it has one."""
    names = [] if config.discard == api.DiscardPolicy.NEW else ["max_msgs", "max_bytes"]
    names.append("max_age")
    if not config.discard_new_per_subject:
        names.append("max_msgs_per_subject")
    for name in names:
        if (getattr(config, name) or -1) > 0:
            return f"{name}={getattr(config, name)}"
    return None


def _matches(pattern: str, subject: str) -> bool:
    """Return whether a subject matches a filter with the wildcards * and >."""
    wildcards = {"*": "[^.]+", ">": ".+"}
    tokens = (wildcards.get(token) or re.escape(token) for token in pattern.split("."))
    return re.fullmatch(r"\.".join(tokens), subject) is not None
