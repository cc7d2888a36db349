"""Redis Streams: `redis://HOST/DB`, `rediss://`, `redis+unix:///PATH?db=0`.

Each queue has the stream `mpq:NAME:UUID`. A record is the entry EPOCH-(SEQ+1) with the fields `d`,
the body, and `h`, the headers as JSON, where there are any. Redis takes only ids above the last one
that a stream ever had, and tells that one also after the entries were trimmed: that is the mark.

A batch is one call of a script, which ends at the first entry that is refused. A pipeline could
leave a hole: with memory at its bound an entry is refused and a later one taken, and the mark would
stand for both. It is also a single answer instead of hundreds.

The script first compares the stream's last id with the one that is expected. The client connects
anew by itself, and a proxy hides a failover: so a server that has forgotten entries may be met
without any error, and the next id would cover the loss.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl

from mpqueue.forward.sink import RecordRefused, SinkRefused, SinkUnavailable, missing
from mpqueue.forward.url import shown, split

try:
    import redis
    from redis import exceptions as errors
    from redis.backoff import NoBackoff
    from redis.retry import Retry
except ImportError as error:
    raise missing("redis", "redis", error) from error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record, Source
    from mpqueue.forward.sink import Terms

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
"""The client takes any text for any of its parameters, and trips over it when it connects."""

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


class RedisStream:
    """A `Sink`. See the module."""

    def __init__(self, url: str, terms: Terms) -> None:
        """Raises ValueError for a URL that cannot be."""
        parts = split(url)
        self.name = shown(url)
        if parts.scheme != "redis+unix" and not (parts.path.strip("/") or "0").isdecimal():
            raise ValueError(f"{self.name}: a database is a number: redis://HOST/0")
        for option, value in parse_qsl(parts.query):
            if not _OPTIONS.fullmatch(f"{option}={value}"):
                raise ValueError(f"{self.name}: the option {option}, or its value, cannot be")
        self._terms = terms
        self._client: Any = redis.Redis.from_url(
            url.replace("redis+unix:", "unix:", 1),
            socket_timeout=terms.timeout_s,
            socket_connect_timeout=terms.timeout_s,
            retry=Retry(NoBackoff(), 0),  # the forwarder asks for the last record before it repeats
        )
        pool = self._client.connection_pool
        pool.connection_kwargs["decode_responses"] = False  # XINFO shows bodies, which are no text
        try:
            pool.connection_class(**pool.connection_kwargs)  # which does not connect yet
        except (TypeError, errors.RedisError) as error:
            raise ValueError(f"{self.name}: an option behind ? is wrong: {error}") from None
        self._add = self._client.register_script(_ADD)
        self._warned = False
        self._key = ""
        self._last_id: bytes | str = _NO_ID
        self._body_max = 0

    def open(self, source: Source) -> None:
        """See Sink."""
        self._key = f"mpq:{source.name}:{source.uuid}"
        try:
            self._client.client_setname(f"mpqueue-forward:{source.host}:{source.name}")
            self._judge_settings()
        except errors.RedisError as error:
            raise _meaning(error) from error

    def high_water(self) -> Mark | None:
        """See Sink."""
        try:
            found = self._client.xinfo_stream(self._key)
        except errors.ResponseError as error:
            if "no such key" in str(error).lower():
                self._last_id = _NO_ID
                return None
            raise _meaning(error) from error
        except errors.RedisError as error:
            raise _meaning(error) from error
        last = self._last_id = found["last-generated-id"]
        epoch, _, number = (last.decode() if isinstance(last, bytes) else last).partition("-")
        return (int(epoch), int(number) - 1) if int(number) else None

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        arguments: list[bytes | str] = []
        for mark, body, headers, _ in batch:
            if len(body) > self._body_max:
                if arguments:
                    break
                raise RecordRefused(
                    f"{len(body)} bytes are more than Redis takes (proto-max-bulk-len)"
                )
            text = json.dumps(dict(headers)) if headers else ""
            arguments += (f"{mark[0]}-{mark[1] + 1}", body, text)
        try:
            taken = int(self._add(keys=[self._key], args=[self._last_id, *arguments]))
        except errors.RedisError as error:
            raise _meaning(error) from error
        self._last_id = arguments[-3]
        return taken

    def close(self) -> None:
        """See Sink."""
        self._client.close()
        self._client.connection_pool.disconnect()

    def _judge_settings(self) -> None:
        """What makes Redis forget entries that it has taken."""
        settings: dict[str, str] = {}
        try:
            for pattern in ("maxmemory*", "append*", "proto-max-bulk-len"):
                settings.update(self._client.config_get(pattern))
        except errors.ResponseError:  # not everybody may ask
            pass
        self._body_max = int(settings.get("proto-max-bulk-len", 512 << 20)) - _OVERHEAD
        try:
            info = self._client.info()  # Managed servers often forbid CONFIG but allow INFO.
        except errors.ResponseError:
            info = {}
        if info.get("role") == "slave":  # A failover may promote it, so this is retried.
            raise SinkUnavailable("the server is a replica; forward to the primary")
        policy = settings.get("maxmemory-policy") or info.get("maxmemory_policy", "")
        if not policy and not self._terms.allow_weak:
            raise SinkRefused(
                "cannot read maxmemory-policy to check that the server does not evict keys; "
                "permit the INFO command, or pass --allow-weak"
            )
        if policy.startswith("allkeys") and not self._terms.allow_weak:
            raise SinkRefused(
                f"its maxmemory-policy is {policy}: it would drop the stream when memory runs "
                "short; CONFIG SET maxmemory-policy noeviction, or allow it with --allow-weak"
            )
        volatile = settings.get("appendonly") == "no" or info.get("aof_enabled") == 0
        if volatile and not self._warned:
            self._warned = True
            self._terms.say(
                f"{self.name}: has no append-only file, and forgets what came after its last "
                "snapshot when it ends; CONFIG SET appendonly yes, and set retain for the queue"
            )


def _meaning(error: Exception) -> Exception:
    """What an error of Redis is to the forwarder."""
    text = " ".join(str(error).split())
    if "HELLO must be called" in text:
        return SinkRefused("it wants a password: redis://:PASSWORD@HOST")
    refused = (
        errors.AuthenticationError,
        errors.AuthorizationError,
        errors.NoPermissionError,
    )
    if isinstance(error, refused) or text.startswith(_REFUSALS):
        return SinkRefused(text)
    return SinkUnavailable(text)


make = RedisStream
