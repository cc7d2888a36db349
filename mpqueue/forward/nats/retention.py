"""Decide whether a NATS stream's settings are safe, and whether a batch fits in the stream.

A setting is safe if it never makes the stream discard messages that readers have not processed. The
decision uses an allow list, because NATS adds settings with every release. A stream is accepted
only if each of its settings has its default value or is known to be safe.
"""

import json
import math
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from nats.js import api

from mpqueue.forward.record import Record
from mpqueue.forward.sink import RecordRefused

_OVERHEAD = 512
_HEADERS_MAX = 65_535
_CLOCK_SKEW_S = 60  # The assumed maximum difference between the clocks of two servers.
# The oldest NATS version in which, according to tests, a stream with `discard=new` keeps its
# messages when a limit is lowered below the stream's current size.
_KEEPS_EXCESS = (2, 15)
_SAFE_CLUSTER = (2, 15)
"""The oldest NATS version that was tested to keep a stream's replicas identical.

In 2.10 and 2.12, a restarted replica can apply an old purge or limit to newer messages. Versions
before 2.10 cannot sync every write.
"""

_DEFAULTS: tuple[object, ...] = (None, 0, -1, "", "none", "default", [])  # 0 also matches False.
"""The values with which the server reports that a setting is unused or unlimited."""

_IRRELEVANT = {
    # These settings describe the stream, or determine where and how it is stored.
    *("name", "description", "metadata", "placement", "compression"),
    # These settings affect only readers.
    *("max_consumers", "allow_direct", "mirror_direct", "consumer_limits", "republish"),
}
_ALWAYS_SAFE = {
    *_IRRELEVANT,
    *("subjects", "num_replicas"),
    # These settings can make the server reject a request, but never remove a message. `discard` has
    # no effect without a limit.
    *("max_msg_size", "deny_delete", "deny_purge", "discard", "allow_batched"),
    # These settings apply only to messages with headers that the sink never sets. In a cluster,
    # however, find_weakness() refuses `allow_atomic`.
    *("allow_msg_ttl", "allow_atomic"),
    # If the server drops a message as a duplicate, the sink verifies that the original is stored.
    "duplicate_window",
}
# These settings never make a running server remove messages. An unsafe value still requires
# `allow_weak`. For example, a stream with `storage=memory` is emptied by a restart.
_NEVER_DISCARDING = {"storage", "persist_mode", "first_seq", "sources"}
_UNKNOWN = "which is not known to be safe; use a stream without that setting"
_EXPLANATIONS = {
    "storage": "so it is stored in memory and a restart would empty it; use file storage",
    "retention": "so deleting or changing a consumer can make it discard messages that readers "
    "have not processed; use limits or workqueue retention",
    "persist_mode": "so it confirms messages before it has written them; use the default mode",
}


def stores_subject(config: Mapping[str, Any], subject: str) -> bool:
    """Return whether the stream receives the messages that are published to a subject."""
    return any(_matches(pattern, subject) for pattern in config.get("subjects") or ())


def storage_settings(config: Mapping[str, Any]) -> str:
    """Serialize the stream's settings that can affect which messages a replica keeps.

    Default values are omitted, so that the text stays the same if a server upgrade adds settings.
    """
    names = (name for name in config.keys() - _IRRELEVANT if not _is_default(config[name]))
    return json.dumps({name: config[name] for name in names}, sort_keys=True, default=str)


def message_times(info: Mapping[str, Any]) -> tuple[float, float]:
    """Return two Unix times: a lower bound for when the stream's messages were stored, and now.

    `info` is a STREAM.INFO response. The current time is the server's, if the response has it.
    """
    now = datetime.fromisoformat(info["ts"]).timestamp() if "ts" in info else time.time()
    state = info["state"]
    oldest = state["first_ts" if state["messages"] else "last_ts"]
    return datetime.fromisoformat(oldest if state["last_seq"] else info["created"]).timestamp(), now


def without_unreached(
    config: Mapping[str, Any], age_s: float, messages: int, size: int
) -> dict[str, Any]:
    """Return a copy of the settings in which each limit that was not reached is set to 0 (off).

    The other arguments are upper bounds on the age of the stream's oldest message in seconds, the
    number of messages, and the stream's size in bytes.
    """
    age = (age_s + _CLOCK_SKEW_S) * 1e9
    peaks = {"max_age": age, "max_msgs": messages, "max_msgs_per_subject": messages}
    peaks["max_bytes"] = size
    return {**config, **{name: 0 for name, peak in peaks.items() if config.get(name, 0) > peak}}


def evicting_limits(config: Mapping[str, Any], version: tuple[int, ...]) -> dict[str, int]:
    """Return the stream's limits that cannot be lowered safely, even with `discard=new`.

    Servers older than _KEEPS_EXCESS remove the oldest messages to meet a lowered limit.
    """
    evicts = config["discard"] == "new" and version < _KEEPS_EXCESS
    return {name: config[name] for name in ("max_msgs", "max_bytes") if evicts and config[name] > 0}


def find_lowered(old: Mapping[str, int], new: Mapping[str, int]) -> str:
    """Describe the stream limits that `new` adds to `old` or lowers, such as "max_msgs=100".

    Return "" if there are none.
    """
    return " and ".join(f"{name}={n}" for name, n in new.items() if n < old.get(name, math.inf))


def forbids_removal(config: Mapping[str, Any], version: tuple[int, ...]) -> bool:
    """Return whether neither a reader nor a setting can remove the sink's messages."""
    denied = config.get("deny_purge") and config.get("deny_delete")
    if not denied or config["retention"] != "limits" or config.get("allow_msg_ttl"):
        return False
    return all(_is_default(config[name]) or _is_safe(config, name, version) for name in config)


def may_discard(config: Mapping[str, Any], version: tuple[int, ...]) -> bool:
    """Return whether a setting may make a running server remove unprocessed messages."""
    names = config.keys() - _NEVER_DISCARDING
    return not all(_is_default(config[name]) or _is_safe(config, name, version) for name in names)


def find_obstacle(config: Mapping[str, Any], subject: str, limit: tuple[int, str]) -> str | None:
    """Describe why the sink cannot use the stream even with `allow_weak`, or return None.

    `limit` is the result of `size_limit()`.
    """
    if config.get("sealed") or config.get("no_ack"):
        return (
            f"the stream {config['name']} is sealed or has no_ack set, so it cannot confirm "
            "messages; use another stream"
        )
    transform = config.get("subject_transform") or {}
    if transform.get("dest") and _matches(transform.get("src") or ">", subject):
        return (
            f"the stream {config['name']} has a subject_transform that applies to {subject}, so "
            "the forwarder cannot find the messages that it has sent; remove the transform"
        )
    if limit[0] <= _OVERHEAD:
        return (
            f"no item fits in the stream {config['name']}, because {limit[1]} is {limit[0]} and "
            f"each item needs up to {_OVERHEAD} bytes of overhead; raise the limit"
        )
    return None


def find_weakness(
    config: Mapping[str, Any], subject: str, version: tuple[int, ...], clustered: bool
) -> str | None:
    """Describe why the stream is not known to be safe, and the remedy, or return None.

    `config` must be the server's raw response, because the client drops unknown settings.
    """
    stream = config["name"]
    for name, value in config.items():
        if not (_is_default(value) or _is_safe(config, name, version)):
            value = f"{value / 1e9:.10g}s" if name == "max_age" else value
            setting = name if isinstance(value, dict | list | bool) else f"{name}={value}"
            return f"the stream {stream} has {setting}, {_explain(name, version, clustered)}"
    if config["retention"] == "workqueue" and config["subjects"] != [subject]:
        return (
            f"the stream {stream} removes consumed messages and accepts other publishers, so "
            "messages lost in a rollback would appear to be consumed; use limits retention or a "
            f"stream with only the subject {subject}"
        )
    # With one replica, the server that stores the stream need not be the one to which the sink is
    # connected. A restart of that server could then go unnoticed.
    if clustered and config["num_replicas"] == 1:
        return (
            f"the stream {stream} has one replica in a cluster, so messages lost in a restart "
            "of its server could appear to be purged. If that server is behind a leaf node, "
            f"connect to it directly. Otherwise, run nats stream edit {stream} --replicas 3"
        )
    # If one Raft log entry has the end of an atomic batch and the start of another, NATS 2.15 can
    # take a Raft snapshot just before that entry. A replica that loads the snapshot skips some
    # later messages.
    if clustered and config.get("allow_atomic"):
        return (
            f"the stream {stream} has allow_atomic, and atomic batches from other programs can "
            "make a replica discard confirmed messages; run nats stream edit "
            f"{stream} --no-allow-batch --allow-fast"
        )
    # Refuse old versions, in which replicas can diverge. The sink would not notice, because it
    # reads only from the leader, but a NATS consumer can read from any replica.
    if clustered and version < _SAFE_CLUSTER:
        return (
            f"the cluster has a server with NATS {version[0]}.{version[1]}, in which a replica can "
            "lose confirmed messages when it restarts; upgrade to 2.15 or later"
        )
    return None


def _explain(name: str, version: tuple[int, ...], clustered: bool) -> str:
    """Return the consequence of an unsafe setting, and the remedy for this deployment."""
    if name not in ("max_age", "max_bytes", "max_msgs", "max_msgs_per_subject"):
        return _EXPLANATIONS.get(name, _UNKNOWN)
    text = "so it can discard messages that readers have not processed; remove the limit"
    if not clustered or version >= _SAFE_CLUSTER:
        usable = _is_safe({"discard": "new"}, name, version)
        text += " or set discard=new" if usable else " or replace it with max_msgs and discard=new"
    return f"{text} while all replicas are running" if clustered else text


def _is_default(value: object) -> bool:
    return all(map(_is_default, value.values())) if isinstance(value, dict) else value in _DEFAULTS


def _is_safe(config: Mapping[str, Any], name: str, version: tuple[int, ...]) -> bool:
    """Return whether the stream's value of the setting `name` keeps unprocessed messages."""
    match name:
        case "storage":
            return bool(config[name] == "file")
        case "retention":
            return config[name] in ("limits", "workqueue")
        case "max_msgs":
            return bool(config["discard"] == "new")
        case "max_bytes":
            # Servers before 2.10.5 admit a message without counting its overhead, and then remove
            # the oldest messages to get back under the limit.
            return config["discard"] == "new" and version >= (2, 10, 5)
    return name in _ALWAYS_SAFE


def has_capacity(
    config: api.StreamConfig, state: api.StreamState, batch: Sequence[Record], free: float
) -> bool:
    """Return whether the batch fits in the stream with a wide margin for other publishers.

    `free` is the number of bytes that the account can still store, or infinity.
    """
    if free < math.inf and 4 * sum(map(message_size, batch)) >= free:
        return False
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


def find_shortages(
    config: api.StreamConfig, state: api.StreamState, free: float, size_max: int
) -> Iterator[str]:
    """Describe each limit that leaves no room for a message of `size_max` bytes.

    `free` is the number of bytes that the account can still store, or infinity.
    """
    subject = f"whether the next item fits in the stream {config.name}, because"
    if config.discard == api.DiscardPolicy.NEW:
        if 0 < (config.max_msgs or 0) <= state.messages:
            yield f"{subject} it is full (max_msgs={config.max_msgs})"
        if 0 < (limit := config.max_bytes or 0) < state.bytes + size_max:
            yield f"{subject} max_bytes leaves {max(0, limit - state.bytes)} bytes free"
    if free < size_max:
        yield f"{subject} the account's storage limit leaves {max(0, int(free))} bytes free"


def size_limit(config: api.StreamConfig, max_payload: int) -> tuple[int, str]:
    """Return the size of the largest message that an empty stream accepts, and the limit's name."""
    limits = (
        (max_payload, "the server's or account's max_payload"),
        # The limit is 32 MiB including overhead. NATS 2.9 confirms a larger message and loses it.
        (31 << 20, "the limit of the JetStream file store"),
        (config.max_msg_size or 0, "the stream's max_msg_size"),
        (config.max_bytes or 0, "the stream's max_bytes"),
    )
    return min(limit for limit in limits if limit[0] > 0)


def _find_excess(record: Record, limit: tuple[int, str]) -> str | None:
    """Describe why a record is too large, or return None. `limit` is a size and its name."""
    if (size := message_size(record)) > limit[0]:
        return f"{len(record.body)} bytes plus headers exceed {limit[1]} ({limit[0]} bytes)"
    if size - len(record.body) > _HEADERS_MAX:
        return "the headers exceed 64 KiB as JSON; put large values into the body"
    return None


def within_limit(batch: Sequence[Record], limit: tuple[int, str]) -> Sequence[Record]:
    """Return the records that precede the first oversized one, or all if none is oversized.

    Raise RecordRefused if the first record is oversized. `limit` is the result of `size_limit()`.
    """
    body_max = limit[0] - _OVERHEAD
    for number, record in enumerate(batch):
        if not record.headers and len(record.body) <= body_max:
            continue  # This is the usual case, in which `_find_excess()` finds nothing.
        if reason := _find_excess(record, limit):
            if number:
                return batch[:number]
            raise RecordRefused(reason)
    return batch


def before_oversized(batch: Sequence[Record], limit: tuple[int, str]) -> Sequence[Record]:
    """Return the records that precede the first oversized one. The result can be empty."""
    try:
        return within_limit(batch, limit)
    except RecordRefused:
        return []


def message_size(record: Record) -> int:
    """Return an upper bound on the size of the record's message, in bytes."""
    headers = len(json.dumps(dict(record.headers))) if record.headers else 0
    return len(record.body) + headers + _OVERHEAD


def _matches(pattern: str, subject: str) -> bool:
    """Return whether a subject matches a filter with the wildcards * and >."""
    wildcards = {"*": "[^.]+", ">": ".+"}
    tokens = (wildcards.get(token) or re.escape(token) for token in pattern.split("."))
    return re.fullmatch(r"\.".join(tokens), subject) is not None
