"""The Redis Streams sink, for `redis://HOST/DB`, `rediss://` and `redis+unix:///PATH?db=0`.

Each queue writes to the stream `mpq:NAME:UUID`. A record becomes the entry EPOCH-(SEQ+1), with its
body in the field `d` and any headers as JSON in `h`. The stream's last id serves as the offset,
because Redis accepts only higher ids and remembers the last id even after entries are trimmed.

A Lua script writes each batch and stops at the first rejected entry. A pipeline could leave a gap,
because at its memory limit Redis may reject one entry and accept a later one.

The script first checks that the stream ends at the expected id. An automatic reconnect or a proxy
can hide a failover to a server that has lost entries, and the next write would conceal that loss.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import parse_qsl

import redis
from redis import exceptions as errors
from redis.backoff import NoBackoff
from redis.retry import Retry

from mpqueue._model.offset import Offset
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import RecordRefused, SinkOptions, SinkRefused, SinkUnavailable
from mpqueue.forward.url import redacted, split

_OVERHEAD = 1 << 16
_NO_ID = "0-0"
_REFUSALS = ("WRONGTYPE", "NOAUTH", "WRONGPASS", "DB index")
_OPTIONS = re.compile(
    r"(db|port|protocol|max_connections|health_check_interval|ssl_min_version)=\d{1,9}"
    r"|socket_(timeout|connect_timeout|read_size)=(?=.*[1-9])\d{0,9}(\.\d*)?"
    r"|encoding=(?i:utf-?8|ascii|latin-?1)"
    r"|(host|username|password|client_name|lib_name|lib_version|socket_keepalive|retry_on_timeout"
    r"|(decode|legacy)_responses|encoding_errors|ssl_(?!min_version)\w+)=(?s:.*)"
)
"""The valid URL options. The client does not validate option values until it connects."""

_ADD = """
local last = '0-0'
if redis.call('EXISTS', KEYS[1]) == 1 then
    local facts = redis.call('XINFO', 'STREAM', KEYS[1])
    for i = 1, #facts, 2 do
        if facts[i] == 'last-generated-id' then last = facts[i + 1] end
    end
end
if last ~= ARGV[1] then
    return redis.error_reply('ERR the stream ends at ' .. last .. ' instead of ' .. ARGV[1])
end
for i = 2, #ARGV, 3 do
    if ARGV[i + 2] == '' then
        redis.call('XADD', KEYS[1], ARGV[i], 'd', ARGV[i + 1])
    else
        redis.call('XADD', KEYS[1], ARGV[i], 'd', ARGV[i + 1], 'h', ARGV[i + 2])
    end
end
return (#ARGV - 1) / 3
"""
_PROBE = "return redis.call('XADD', KEYS[1], 'probe', 'd', '')"
"""A write that passes all of the server's checks and then fails because its id is invalid."""


class RedisStream:
    """A `Sink` that appends to a Redis stream."""

    def __init__(self, url: str, options: SinkOptions) -> None:
        parts = split(url)
        self.name = redacted(url)
        if parts.scheme != "redis+unix" and not (parts.path.strip("/") or "0").isdecimal():
            raise ValueError(f"{self.name}: the database must be a number, as in redis://HOST/0")
        for option, value in parse_qsl(parts.query):
            if not _OPTIONS.fullmatch(f"{option}={value}"):
                raise ValueError(f"{self.name}: the option {option} is unknown or has a bad value")
        self._options = options
        self._client: Any = redis.Redis.from_url(
            url.replace("redis+unix:", "unix:", 1),
            socket_timeout=options.timeout_s,
            socket_connect_timeout=options.timeout_s,
            retry=Retry(NoBackoff(), 0),  # The forwarder must read the offset before any retry.
        )
        pool = self._client.connection_pool
        pool.connection_kwargs["decode_responses"] = False  # XINFO returns binary bodies.
        try:
            pool.connection_class(**pool.connection_kwargs)  # Validates without connecting.
        except (TypeError, errors.RedisError) as error:
            raise ValueError(f"{self.name}: invalid URL option: {error}") from None
        self._add = self._client.register_script(_ADD)
        self.unverified: list[str] = []
        self._warned = False
        self._key = ""
        self._last_id: bytes | str = _NO_ID
        self._body_max = 0

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self._key = f"mpq:{source.name}:{source.uuid}"
        try:
            self._client.client_setname(f"mpqueue-forward:{source.host}:{source.name}")
            self._check_settings()
            self._check_stream()
        except errors.RedisError as error:
            raise _sink_error(error) from error

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        try:
            found = self._client.xinfo_stream(self._key)
        except errors.RedisError as error:
            if "no such key" in str(error).lower():
                self._last_id = _NO_ID
                return None
            raise _sink_error(error) from error
        last = self._last_id = found["last-generated-id"]
        epoch, _, number = (last.decode() if isinstance(last, bytes) else last).partition("-")
        return (int(epoch), int(number) - 1) if int(number) else None

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        arguments: list[bytes | str] = []
        for offset, body, headers, _ in batch:
            if len(body) > self._body_max:
                if arguments:
                    break
                raise RecordRefused(
                    f"a body of {len(body)} bytes is too large for Redis; raise proto-max-bulk-len"
                )
            text = json.dumps(dict(headers)) if headers else ""
            arguments += (f"{offset[0]}-{offset[1] + 1}", body, text)
        try:
            accepted = int(self._add(keys=[self._key], args=[self._last_id, *arguments]))
        except errors.RedisError as error:
            raise _sink_error(error) from error
        self._last_id = arguments[-3]
        return accepted

    def close(self) -> None:
        """Implement `Sink.close`."""
        self._client.close()
        self._client.connection_pool.disconnect()

    def _check_stream(self) -> None:
        """Raise if the stream cannot be written or is set to expire."""
        try:
            self._client.register_script(_PROBE)(keys=[self._key])
        except errors.ResponseError as error:
            if "Invalid stream ID" not in str(error):
                raise
        try:
            expires = self._client.pttl(self._key) >= 0
        except errors.NoPermissionError:
            self.unverified.append("whether the stream expires, because PTTL is not permitted")
            return
        if expires and not self._options.allow_weak:
            raise SinkRefused(
                f"the stream has a time to live, so Redis will delete it; run PERSIST {self._key}, "
                "or pass --allow-weak"
            )

    def _check_settings(self) -> None:
        """Refuse or warn about server settings that can lose accepted entries."""
        settings: dict[str, str] = {}
        try:
            for pattern in ("maxmemory*", "append*", "proto-max-bulk-len"):
                settings.update(self._client.config_get(pattern))
        except errors.ResponseError:  # The user may lack permission for CONFIG.
            pass
        self._body_max = int(settings.get("proto-max-bulk-len", 512 << 20)) - _OVERHEAD
        try:
            info = self._client.info()  # Managed servers often forbid CONFIG but allow INFO.
        except errors.ResponseError:
            info = {}
        # A failover may promote this replica, so the error is treated as temporary.
        if info.get("role") == "slave":
            raise SinkUnavailable("the server is a replica; forward to the primary")
        policy = settings.get("maxmemory-policy") or info.get("maxmemory_policy", "")
        self.unverified = []
        if not policy:
            self.unverified.append("whether the server evicts keys, because INFO is not permitted")
        if "appendfsync" not in settings:
            self.unverified.append("when the server syncs to disk, because CONFIG is not permitted")
        if not policy and not self._options.allow_weak:
            raise SinkRefused(
                "cannot read maxmemory-policy to check that the server does not evict keys; "
                "permit the INFO command, or pass --allow-weak"
            )
        if policy.startswith("allkeys") and not self._options.allow_weak:
            raise SinkRefused(
                f"maxmemory-policy is {policy}, so Redis may evict the stream; run "
                "CONFIG SET maxmemory-policy noeviction, or pass --allow-weak"
            )
        volatile = settings.get("appendonly") == "no" or info.get("aof_enabled") == 0
        if volatile and not self._warned:
            self._warned = True
            self._options.on_warning(
                f"{self.name}: the server has no append-only file, so a crash loses entries since "
                "the last snapshot; run CONFIG SET appendonly yes, and set retain for the queue"
            )


def _sink_error(error: Exception) -> Exception:
    """Translate a Redis error into a sink error."""
    text = " ".join(str(error).split())
    if "HELLO must be called" in text:
        return SinkRefused("the server requires a password; use redis://:PASSWORD@HOST")
    refused = (errors.AuthenticationError, errors.AuthorizationError, errors.NoPermissionError)
    denied = "ACL failure" in text or "The user executing the script" in text
    if isinstance(error, refused) or denied or text.startswith(_REFUSALS):
        return SinkRefused(text)
    return SinkUnavailable(text)


make = RedisStream
