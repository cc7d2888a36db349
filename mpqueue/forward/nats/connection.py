"""Connect to NATS, find the subject's stream, and refuse settings that can lose messages.

Some stream settings make the server discard a message that it acknowledges. Settings can change at
any time, so the sink checks them both before and after it sends messages (`nats.retention`).
"""

import asyncio
import json
from collections.abc import Sequence
from datetime import datetime
from functools import partial
from time import monotonic
from typing import Any

from nats.js import api
from nats.js import errors as js_errors

from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue._model.offset import Offset
from mpqueue.forward.nats import evidence, losses, retention
from mpqueue.forward.nats.create import await_leader, create_stream, describe_missing, has_stream
from mpqueue.forward.nats.errors import FORBIDDEN, check_leader, check_numbers
from mpqueue.forward.nats.identity import Identities
from mpqueue.forward.nats.messages import NO_OFFSET, Messages
from mpqueue.forward.nats.optional import OptionalChecks
from mpqueue.forward.nats.publisher import Publisher
from mpqueue.forward.nats.reads import parse_info
from mpqueue.forward.nats.receipt import (
    Receipt,
    for_stream,
    hash_offset,
    hash_servers,
    hash_settings,
    without_survivor,
)
from mpqueue.forward.nats.rollback import LastStored
from mpqueue.forward.nats.rollout import Rollout
from mpqueue.forward.nats.servers import Client, Servers, leader_of, parse_url
from mpqueue.forward.nats.topology import Topology
from mpqueue.forward.record import Source
from mpqueue.forward.sink import (
    BaseSink,
    SinkChanged,
    SinkError,
    SinkOptions,
    SinkRefused,
    SinkUnavailable,
)


class Connection(BaseSink):
    """The part of the NATS sink that knows the servers, the stream and the stream's settings."""

    unverified: tuple[str, ...] = evidence.UNVERIFIED
    receipt = 0
    _slow_link = False  # True after a disconnect in the middle of a response. See `nats.reads`.

    def __init__(self, url: str, options: SinkOptions) -> None:
        self.name, self.address, urls = parse_url(url)
        self._topology = Topology(urls, options.timeout_s, self.name, options.on_warning)
        self._options, self.write_timeout = options, options.timeout_s
        self._source: Source
        self._client: Any = None
        self._running: Servers
        self._failures: list[Exception] = []  # The errors that the client reported by callback.
        self._writing: asyncio.Task[Any] | None = None
        self._warned: set[str] = set()
        self._stream = self._subject = ""
        self._sends_to = ""  # This differs from `_subject` while a former name is being checked.
        self._identities = Identities()
        self._created = 0  # The stream's identity on the latest connection.
        self._leader = ""  # The name and election time of the stream's leader on this connection.
        self._limits: dict[str, int] = {}
        self._rollout = Rollout(options)
        self._removals = losses.Removals(self._describe)
        self._in_doubt = False  # See `Source.in_doubt`.
        self._trusts_removals = False  # Whether every missing message is assumed to be consumed.
        self._repair_until: Offset = NO_OFFSET  # A resend that fills a gap ends at this offset.
        self._reordered = 0  # The stream sequence number of the newest message that filled a gap.

    async def _connect(self) -> None:
        self._failures = []

        async def on_error(error: Exception) -> None:
            if self._running.note_denial(error) or self._optional.note_denial(error):
                return
            self._failures.append(error)
            if FORBIDDEN in str(error).lower():
                await stop_waiting()

        async def stop_waiting() -> None:
            if self._writing is not None:  # The client would otherwise wait for the timeout.
                self._writing.cancel()

        self._client = Client()  # Set before connecting, so that close() can clean up a failure.
        self._client.skips_bodies = self._slow_link
        self._optional = OptionalChecks(self._request)
        self._running = Servers(self._client, self._options.timeout_s)
        await self._topology.connect(self._client, self._subject, on_error, closed_cb=stop_waiting)
        js = self._js = self._client.jetstream(timeout=self._options.timeout_s)
        try:
            self._stream = await js.find_stream_name_by_subject(self._subject)
        except js_errors.NotFoundError:
            is_former = self._subject != self._sends_to
            if not self._options.create or (is_former and await has_stream(js, self._sends_to)):
                text = describe_missing(self._subject, is_former)
                raise self._refusal(text, SinkUnavailable)._with_offset(None) from None
            replicas = 3 if self._client._server_info.get("cluster") else 1
            self._stream = await create_stream(js, replicas, self._running.version, self._sends_to)
        await await_leader(js, self._stream)
        self._messages = Messages(
            self._client, self._stream, self._subject, self._source.uuid, self._options.timeout_s
        )
        self._publisher = Publisher(self._messages, self._check_settings, self._refusal)
        await self._publisher.subscribe()
        await self._check_settings()

    async def _check_settings(self) -> None:
        """Read the stream's settings, and raise if it cannot confirm messages or can discard them.

        With `allow_weak`, a stream that can discard messages is accepted. The call also saves the
        stream's counters, size limits, creation time and leader for other methods. If the receipt
        describes another stream, it is replaced with NO_EVIDENCE.
        """
        await self._topology.check()
        asked_at = monotonic()
        raw = await self._removals.count_subjects(self._subject)
        checked_before = bool(self._leader)
        self._created, self._leader = self._identities.of(raw), leader_of(raw)
        found, settings = parse_info(raw), raw["config"]
        if not retention.stores_subject(settings, self._subject):
            raise SinkUnavailable(f"the subject was removed from the stream {self._stream}")
        self.receipt = for_stream(self.receipt, self._created)
        if self.receipt == NO_EVIDENCE:
            self._reordered = 0
        config, self._state = found.config, found.state
        last_time = datetime.fromisoformat(raw["state"]["last_ts"]).timestamp()
        self._last_stored = LastStored(self._created, max(0, last_time))
        check_numbers(self._stream, self._state)
        self._clustered = config.num_replicas > 1 or self._running.is_remote(found.cluster)
        cluster, self.unverified = found.cluster if self._clustered else None, evidence.UNVERIFIED
        self.unverified += self._topology.report()
        if cluster:
            digest = hash_settings(self._created, retention.storage_settings(settings))
            self._rollout.observe(digest, cluster.leader, cluster.replicas or (), asked_at)
            self.unverified += (evidence.UNVERIFIED_IN_CLUSTER, *self._rollout.unverified)
        else:
            self._rollout.reset()
        await self._running.refresh(cluster)
        version, limits = self._running.version, self._limits
        self._limits = retention.evicting_limits(settings, version)
        if checked_before and retention.find_lowered(limits, self._limits):
            raise SinkChanged(f"a limit of the stream {self._stream} was lowered")
        if self._clustered and config.num_replicas == 1:
            self._warn_once(
                f"the stream {self._stream} is stored on only one server of the cluster, so it "
                f"cannot fail over; run nats stream edit {self._stream} --replicas 3"
            )
        self._readers_remove = config.retention != api.RetentionPolicy.LIMITS
        self._size_max = retention.size_limit(config, self._client.publish_limit)
        if obstacle := retention.find_obstacle(settings, self._subject, self._size_max):
            raise self._refusal(obstacle)
        if not self._options.allow_weak:
            if risk := retention.find_weakness(settings, self._subject, version, self._clustered):
                raise self._refusal(f"{risk}, or pass --allow-weak")
            self._running.check_answered()
        warning = self._publisher.configure(raw, version, self._clustered)
        if warning and self._subject == self._sends_to:
            self._warn_once(warning)
        weak = self._options.allow_weak and not self._in_doubt
        self._trusts_removals = weak and self._readers_remove
        self._config, self._settings = config, settings
        if self._checking:
            free = await self._optional.free_bytes(self._js, config.num_replicas)
            shortages = retention.find_shortages(config, self._state, free, self._size_max[0])
            self.unverified += tuple(shortages)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._options.on_warning(f"{self.name}: {text}")

    def _refusal(self, message: str, kind: type[SinkError] = SinkRefused) -> SinkError:
        """Return an error that makes later connections treat missing messages as possibly lost.

        Otherwise, messages that an unsafe setting discarded would look consumed once it is fixed.
        """
        self._rollout.reset()
        refusal = kind(message)
        # If the sink's address has changed, `self.receipt` is still 0, and the forwarder's saved
        # receipts may describe another sink. Then distrust only the receipts for this stream.
        refusal._distrust = partial(without_survivor, None if self.receipt else self._created)
        return refusal

    async def _request(self, operation: str, consumer: str = "", **arguments: Any) -> Any:
        """Send a JetStream API request. Return the raw response, as old clients omit `created`."""
        subject = f"{api.DEFAULT_PREFIX}.{operation}.{self._stream}.{consumer}".removesuffix(".")
        body = json.dumps(arguments).encode() if arguments else b""
        return await self._js._api_request(subject, body, timeout=self._options.timeout_s)

    async def _describe(self, **arguments: Any) -> Any:
        """Return the stream's raw description. Raise if the stream or its leader has changed.

        A check must not combine observations of different streams or leaders. The exception makes
        the forwarder reconnect and start a new check, which searches for gaps.
        """
        check_leader(raw := await self._request("STREAM.INFO", **arguments))
        if self._leader and self._identities.of(raw) != self._created:
            raise SinkChanged(f"the stream {self._stream} was recreated")
        if self._leader and self._clustered and leader_of(raw) != self._leader:
            raise SinkUnavailable(f"the stream {self._stream} has a new leader")
        return raw

    async def _read_state(self) -> Any:
        return parse_info(await self._describe()).state

    def _receipt_for(self, seq: int, offset: Offset) -> int:
        repairing = offset < self._repair_until
        reordered = 0 < seq == self._reordered
        running = hash_servers(self._running.ids, self._rollout.completed)
        repaired = repairing or reordered or Receipt.unpack(self.receipt).repaired
        removed, digest = self._removals.tally
        fields = repaired, reordered, self._created, running, repairing, removed
        untimed = Receipt.unpack(self.receipt).untimed
        return Receipt(seq, True, *fields, hash_offset(offset), digest, untimed).pack()

    def _receipt_after(self, earlier: Sequence[int], seq: int, offset: Offset) -> int:
        """Return the receipt for the item at `offset`, confirmed as the stream's message `seq`.

        `earlier` has the stream sequence numbers of items with lower offsets. If such an item was
        resent to fill a gap, its number can exceed `seq`. The receipt stores the highest number.
        """
        if (highest := max(earlier, default=0)) > seq:
            self._reordered = seq = highest
        return self._receipt_for(seq, offset)
