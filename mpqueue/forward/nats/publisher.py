"""Publish records to a NATS stream, and find out which of them the stream has stored.

During an election, a cluster can drop a message and store later ones. So can a single server whose
storage is full, if readers free space. Records are therefore sent in fast batches
(`nats.fast_batch`), which end at the first dropped message. If the stream does not allow fast
batches, a cluster receives one record at a time, and a single server receives ordinary messages. So
does any server that is too old for fast batches.

Only the response to an ordinary message says why the message was rejected, or that it was dropped
as a duplicate. After an incomplete batch, the publisher therefore sends the next record as an
ordinary message, and doubles the batch size after each success.

The server drops a message as a duplicate if it remembers the message's id, even if the original
message was removed from the stream. The publisher must then resend the record under another id. By
that time, the server would have stored the rest of the batch, so the record would be out of order.
If records may have been sent before, the publisher therefore first asks the server which ids it
remembers. If the server is too old for that, the publisher resends the records one at a time.

Streams that are connected through a leaf node can accept the same subject, and can even have the
same name. All of them then respond to each message. The publisher accepts a confirmation only from
the expected stream and JetStream domain, and stops if two responses that it cannot tell apart
disagree.

The server's other mechanisms cannot replace fast batches, as tests with NATS 2.15.3 show:

- `Nats-Expected-Last-Msg-Id` is stored with the message. If a reader published a copy with the same
  headers, the receiving stream would reject that copy.
- Atomic batches from several publishers can make a replica discard confirmed messages.
- `Nats-Expected-Last-Sequence` is satisfied if another publisher takes a dropped message's number.
  A stream with `republish` also copies the header, which makes the receiving stream reject the
  republished message.
- `Nats-Expected-Last-Subject-Sequence` fails while the subject has a message in flight. It cannot
  reliably reject a late batch either, because a purge resets the subject's number to 0.
- Each replica evaluates `Nats-Expected-Last-Msg-Id` separately, and one that has restarted can
  discard a message that the leader confirms.
"""

import asyncio
import json
import math
import re
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from time import monotonic
from typing import Any

from mpqueue._model.offset import Offset
from mpqueue.forward.nats import fast_batch
from mpqueue.forward.nats.chain import GAP_SEARCH_LIMIT
from mpqueue.forward.nats.errors import INVALID_ROLLUP, NO_RESPONDER, count_accepted
from mpqueue.forward.nats.inventory import Inventory
from mpqueue.forward.nats.messages import AFTER, CONTIGUOUS, HEADERS, Messages
from mpqueue.forward.nats.receipt import Receipt, hash_offset
from mpqueue.forward.nats.timeout import unless_stalled
from mpqueue.forward.record import Record
from mpqueue.forward.sink import RecordRefused, SinkError, SinkRefused, SinkUnavailable

# A write that sends its records one at a time returns after this fraction of its timeout.
_SERIAL_SHARE = 0.1
# The client writes to its socket only when the event loop runs. Yielding to the loop after this
# many messages lets the server process them while the rest of the batch is encoded.
_CHUNK = 128
# A cluster replicates and flushes each chunk separately, so the chunks of a fast batch are larger.
_FAST_CHUNK = 256
# This invalid header lets `_recall()` ask whether the server remembers a message id, without
# storing a message. The server reports a remembered id as a duplicate, and otherwise rejects the
# message because of the header. An impossible `Nats-Expected-Last-Sequence` would not work, because
# a stream with one replica rejects that header before it looks up the id.
_INVALID = {"Nats-Rollup": "invalid"}
_RECALL_VERSION = (2, 9)  # The oldest NATS version with which `_recall()` was tested.
_ID = "Nats-Msg-Id"
_NOT_NEW = {"duplicate", "from_batch"}  # These fields mark the response for an existing message.
_OVERLOADED = "too many requests"  # The server's error if the stream's input buffer is full.
_REPLICATION_POLL_S = 0.02


def predecessors(
    batch: Sequence[Record], last: Offset, receipt: int, end: int, resent: bool
) -> list[str]:
    """Return each record's `Mpq-After` header, which identifies the record sent before it.

    The header has the form EPOCH:SEQ:BOUND. EPOCH and SEQ are the predecessor's offset in the
    queue, and BOUND is a lower bound for its stream sequence number. See `nats.chain`.

    `last` is the offset of the record that precedes the batch, and `end` is the stream's last
    sequence number. `receipt` is the current packed `Receipt`. `resent` is true if the stream may
    already have some of the records.
    """
    offsets, saved = [last, *(record.offset for record in batch[:-1])], Receipt.unpack(receipt)
    is_current = any(last) and saved.offset == hash_offset(last)
    bounds = [saved.seq if is_current else 0, *range(end + 1, end + len(batch))]
    if saved.reordered or resent:
        # The stream may still have earlier copies of these records under lower sequence numbers, so
        # no lower bound for a predecessor's stream sequence number is known.
        bounds = [0] * len(batch)
    return [f"{epoch}:{seq}:{bound}" for (epoch, seq), bound in zip(offsets, bounds, strict=True)]


def limit_resend(batch: Sequence[Record], until: Offset, is_first: bool) -> Sequence[Record]:
    """Return the leading records that can be sent together in a resend up to the offset `until`.

    The server may store only part of a batch. There are two places where a later check could not
    detect a missing message, so the batch must not span either of them:

    - Just before the record at `until`. The result therefore includes only records below `until`.
    - Just before the subject's first stored message. If no message precedes the batch (`is_first`
      is true), the result therefore includes only the first record.
    """
    below = [record for record in batch if record.offset < until]
    return below[:1] if is_first else below


def _remembered(response: Any) -> int | None:
    """Interpret the server's response to one of the messages that `Publisher._recall()` sends.

    If the server remembers the message id, return the stream sequence number of the original
    message. Return 0 if the server does not remember the id, and None if the response is
    inconclusive.
    """
    if response.get("duplicate"):
        return response.get("seq") or None
    return 0 if response.get("error", {}).get("err_code") == INVALID_ROLLUP else None


class Publisher:
    """Publishes a queue's records through one connection.

    `check` is a function that reads the stream's current description and passes it to
    `configure()`. It must raise if the stream is unavailable or no longer accepts the subject.
    `refusal` creates an error after which the sink treats missing messages as possibly lost.
    """

    def __init__(
        self,
        messages: Messages,
        check: Callable[[], Awaitable[object]],
        refusal: Callable[[str], SinkError],
    ) -> None:
        self._refusal = refusal
        self._client, self._stream = messages.client, messages.stream
        self._subject, self._messages, self._check = messages.subject, messages, check
        self.inventory = Inventory(messages)
        # The stream's message counters, as of the last call of `configure()`.
        self.totals = fast_batch.Totals()
        self._clustered = self._fast = False
        # The last sequence number that the stream had when `send_fast()` was first called, or
        # infinity before that call. When the server drops a message as a duplicate, it reports the
        # stream sequence number of the original message. If that number is greater than this
        # value, the publisher concludes that one of its own fast batches stored the original. The
        # record then counts as stored, even if a reader has since removed it from the stream.
        self._first_batch_after = math.inf
        self._attempted: Offset = (0, 0)  # The highest offset that this connection may have sent.
        self._is_retry = False  # Whether the current send began at or below `_attempted`.
        # The stream sequence numbers that the server remembered after the current fast batch.
        self._recalled: set[int] = set()
        self._serial = False  # Whether the stream's settings rule out fast batches.
        self._size = GAP_SEARCH_LIMIT  # The maximum number of records in the next fast batch.
        # Whether the cluster may have rejected an earlier attempt to send the next record. The
        # cluster can remember a rejected message's id, and then drop the record as a duplicate.
        self._may_be_rejected = True
        # Whether the server has reported a duplicate since the last fast batch. More may follow.
        self._saw_duplicate = False
        self._can_recall = False  # Whether `_recall()` is safe to use.
        self._set_domain("")
        self._inbox = ""
        self._exchange_id = self._wanted = 0
        self._acks: dict[int, Any] = {}
        self._groups: dict[int, dict[int, Any]] = {}  # Each `_acks` of this send, by exchange id.
        self._has_conflict = False  # Whether two responses to one message have disagreed.
        self._unverified_seq = 0  # The highest confirmed number that `configure()` has not checked.
        self._batch_responses = fast_batch.Responses(0)
        # The name of any stream other than `_stream` that has responded to the most recently
        # published group of messages, or "". `_expect()` clears it before each group.
        self._other_stream = ""
        self._answered = asyncio.Event()

    def _set_domain(self, domain: str) -> None:
        self._domain = domain
        fields = f'"stream":"{self._stream}"' + (domain and f',"domain":"{domain}"')
        # Matching the usual response is several times faster than parsing it as JSON.
        self._stored = re.compile(rb'{%b, ?"seq":(\d+)}' % re.escape(fields.encode()))

    async def subscribe(self) -> None:
        """Subscribe to the server's responses."""
        self._inbox = self._client.new_inbox()
        await self._client.subscribe(f"{self._inbox}.*.*", cb=self._note_ack)
        await self._client.subscribe(f"{self._inbox}.*.*.>", cb=self._note_batch_response)

    def configure(self, info: Any, version: tuple[int, ...], clustered: bool) -> str | None:
        """Choose between fast batches and ordinary messages, given the STREAM.INFO response `info`.

        Return a warning if the stream's settings force the records to be sent one at a time. Raise
        SinkError if a confirmation may have come from another stream. The sink calls this method
        after each send, before any item is acked.
        """
        self._require_one_stream(info["state"]["last_seq"])
        if (domain := info.get("domain", "")) != self._domain:
            self._set_domain(domain)
        settings, self.totals = info["config"], fast_batch.Totals.of(info, self._subject)
        supported = version >= fast_batch.VERSION
        # `_recall()` requires `fast_batch.VERSION` for a cluster, because a NATS 2.10 cluster
        # remembers the id of a rejected message. It also requires that version for a stream that
        # allows rollups, because NATS 2.10 then does not respond to the header `_INVALID`.
        needs_recent = clustered or settings.get("allow_rollup_hdrs")
        self._can_recall = version >= (fast_batch.VERSION if needs_recent else _RECALL_VERSION)
        self._clustered, self._fast = clustered, supported and bool(settings.get("allow_batched"))
        self._serial = clustered and supported and not self._fast
        if not self._serial:
            return None
        return (
            f"forwarding is slow, because the stream {self._stream} lacks allow_batched, so items "
            f"must be sent one at a time to stay in order; run nats stream edit {self._stream} "
            "--allow-fast"
        )

    def _require_one_stream(self, last_seq: int) -> None:
        confirmed, self._unverified_seq = self._unverified_seq, 0
        if self._has_conflict:
            problem = f"a message received conflicting responses from the stream {self._stream}"
        elif confirmed > last_seq:
            problem = f"the stream {self._stream} confirmed message {confirmed} but lacks it"
        else:
            return
        text = (
            f"{problem}. If another stream with that name receives {self._subject} through a leaf "
            "node, rename or delete that stream, or add mpq.> to the deny_exports and deny_imports "
            "of the leaf connection"
        )
        # An election can cause both symptoms, so only retry in a cluster.
        is_certain = self._has_conflict and not self._clustered
        raise self._refusal(text) if is_certain else SinkUnavailable(text)

    def limit(self, batch: Sequence[Record], offered: Offset) -> Sequence[Record]:
        """Return the leading records that can be sent together.

        An earlier connection may have sent the records up to the offset `offered`. On a new
        connection to a cluster, the first record is sent alone if it is one of those.
        """
        # Send the first record alone if an earlier connection may have sent it. The cluster may
        # drop that record as a duplicate although it never stored the original. The rest of the
        # batch would then be stored before the record could be resent under a new id.
        retried = self._clustered and self._may_be_rejected and batch[0].offset <= offered
        if retried:
            return batch[:1]
        return batch[: self._size] if self._fast else batch

    def is_fast(self, batch: Sequence[Record]) -> bool:
        """Return whether to pass these records to `send_fast()` instead of `send()`."""
        return self._fast and len(batch) > 1

    async def send_fast(
        self, batch: Sequence[Record], after: list[str], timeout_s: float, tried: bool
    ) -> list[Any]:
        """Send a fast batch, and return a response for each leading record that was stored.

        `after` has the `Mpq-After` header of each record. `tried` is true if an earlier write may
        have sent the records. If the result is empty, the caller must send the first record again
        with `send()`.
        """

        async def recall(ids: Sequence[str]) -> list[int]:
            seqs = await self._await(self._recall(ids), timeout_s)
            if any(seqs):
                await self._check()  # Another stream may have remembered the ids.
            self._recalled.update(filter(None, seqs))
            return [seq if seq and seq > self._first_batch_after else 0 for seq in seqs]

        self._begin(batch)
        before = self.totals
        self._first_batch_after = min(self._first_batch_after, before.last_seq)
        salts, acks = await self._split(batch)
        if self._saw_duplicate or (tried and before.removed):
            salts, acks = await self._await(self._choose_ids(batch, salts, acks), timeout_s)
        self._saw_duplicate, grow = False, len(salts) + len(acks) == len(batch)
        if acks:  # The lower bounds in `after` assume that every record becomes a new message.
            after = [f"{each.rpartition(':')[0]}:0" for each in after]
        if len(salts) > 1:
            self._may_be_rejected = False
            last_seq, ids = await self._await(self._send_fast(batch, salts, after), timeout_s)
            await self._check()
            if not last_seq:
                await self._await_replication(timeout_s)
            totals = before, self.totals
            seqs = await fast_batch.verify(self._messages, ids, last_seq, *totals, recall)
            acks |= {number: {"seq": seq} for number, seq in zip(salts, seqs, strict=False)}
            grow &= len(seqs) == len(salts)
        elif acks:
            await self._check()  # Raise if the messages were read from another leader or stream.
        self._resize(grow)
        return list(takewhile(bool, map(acks.get, range(len(batch)))))

    def find_reuse(self, confirmed: int, acks: list[Any], tried: bool) -> str:
        """Return an error message if the last send reused a stream sequence number, or else "".

        A new message always gets a number above `confirmed`, the highest number that the stream had
        confirmed before the send. A lower number proves that the stream was rolled back, which can
        happen after the sink's last check before the send.

        `acks` is the result of the send. `tried` is true if an earlier connection may have sent the
        records. A record that was sent before can have any number, so it is then ignored.
        """
        if tried or self._is_retry:
            seqs = {ack["seq"] for ack in acks if not ack.keys() & _NOT_NEW} - self._recalled
        else:
            seqs = {ack["seq"] for ack in acks} | self._recalled
        if (lowest := min(seqs, default=math.inf)) > confirmed:
            return ""
        return (
            f"the stream {self._stream} was rolled back; it had confirmed message {confirmed}, but "
            f"has now stored a later item as message {lowest}"
        )

    def _begin(self, batch: Sequence[Record]) -> None:
        """Reset the data that describes the current send, which is that of `batch`."""
        self._is_retry, self._recalled = batch[0].offset <= self._attempted, set()
        self._attempted = max(self._attempted, batch[-1].offset)
        self._groups.clear()

    async def _split(self, batch: Sequence[Record]) -> tuple[dict[int, int], dict[int, Any]]:
        """Separate the records to send from those that the subject already has.

        Return two dicts whose keys are indexes in `batch`. The first contains, in order, the salt
        of each record to send. The salt selects the record's id; see `Messages.id_of()`. The second
        contains a response for each record that is already stored.
        """
        stored = await self.inventory.find(batch)
        salts = {number: 0 for number in range(len(batch)) if number not in stored}
        return salts, {number: {"seq": seq, "duplicate": True} for number, seq in stored.items()}

    async def _choose_ids(
        self, batch: Sequence[Record], salts: dict[int, int], acks: dict[int, Any]
    ) -> tuple[dict[int, int], dict[int, Any]]:
        """Update and return the result of `_split()`, so that each record gets an unused id.

        If the server remembers an id whose message still exists, the record moves to `acks`.

        Together, the two dicts cover the leading records of `batch`. They end before the first
        record to which either of these cases applies, both of which `_send_ordinary()` handles:

        - The server's answer about the record's id is inconclusive.
        - This connection has stored the record, and a reader has since removed it.
        """
        pending = list(salts)
        while pending:
            seqs = await self._recall([self._messages.id_of(batch[n], salts[n]) for n in pending])
            offsets = await self._messages.offsets_at(filter(None, seqs))
            answers, pending = zip(pending, seqs, strict=True), []
            for number, seq in answers:
                if seq and offsets.get(seq) == batch[number].offset:
                    acks[number] = {"seq": seq, "duplicate": True}
                    del salts[number]
                elif seq is None or seq > self._first_batch_after:
                    salts = {n: each for n, each in salts.items() if n < number}
                    acks = {n: ack for n, ack in acks.items() if n < number}
                    break
                elif seq:
                    salts[number] += 1
                    pending.append(number)
        return salts, acks

    async def _await_replication(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until `totals` includes every message accepted by the leader.

        The error that ends a batch can arrive before the batch's earlier messages are replicated.
        Without this wait, those messages would be sent again, one at a time.
        """
        accepted, deadline = math.inf, monotonic() + timeout_s
        while monotonic() < deadline:
            try:
                # Ask each time, because the leader's last accepted sequence number decreases if an
                # accepted message cannot be stored.
                accepted = min(accepted, await self._messages.last_accepted(timeout_s))
            except SinkUnavailable as error:
                if _OVERLOADED not in str(error):
                    return
            await self._check()
            if self.totals.last_seq >= accepted:
                return
            await asyncio.sleep(_REPLICATION_POLL_S)

    def _resize(self, grow: bool) -> None:
        """Double the size limit for fast batches if `grow` is true, or else set it to 1 record."""
        self._size = min(2 * self._size, GAP_SEARCH_LIMIT) if grow else 1

    async def send(
        self, batch: Sequence[Record], after: list[str], timeout_s: float, resent: bool
    ) -> list[Any]:
        """Send ordinary messages, and return a response for each leading one that was stored.

        `after` has the `Mpq-After` header of each record. `resent` is true if the stream has stored
        the records before. The result is never empty. Raise RecordRefused if the first record is
        too large, and SinkUnavailable for other failures.
        """
        self._begin(batch)
        self._may_be_rejected = False
        self._resize(grow=True)
        salts, acks = await self._split(batch)
        may_be_remembered = resent and self.totals.removed
        if may_be_remembered and self._can_recall:
            salts, acks = await self._await(self._choose_ids(batch, salts, acks), timeout_s)
            salts = salts if salts or acks else {0: 0}
        serial = self._serial or (may_be_remembered and not self._can_recall)
        send = self._send_serially if serial else self._send_ordinary
        acks |= await self._await(send(batch, after, timeout_s, salts), timeout_s)
        responses: list[Any] = list(takewhile(bool, map(acks.get, range(len(batch)))))
        responses = responses[: count_accepted(responses)]
        self._unverified_seq = max((each["seq"] for each in responses), default=0)
        return responses

    async def _await[T](self, work: Awaitable[T], timeout_s: float) -> T:
        """Await `work`, which publishes messages and waits for the expected stream's responses.

        If `work` times out and only a different stream has responded, raise SinkRefused instead of
        TimeoutError. That stream has stored the messages, so a retry would only add more to it.
        However, a stream on a leaf node can respond in addition to the expected stream, which may
        just be down. This method therefore first calls `self._check()`, which raises if the
        expected stream is unavailable.
        """
        try:
            return await unless_stalled(self._client, work, timeout_s)
        except TimeoutError as error:
            if not self._other_stream or self._answered.is_set():
                raise
            await self._check()
            if self._answered.is_set():
                raise
            raise SinkRefused(
                f"the stream {self._other_stream} responded instead of {self._stream}; check that "
                f"no subject mapping in the server's configuration applies to {self._subject}"
            ) from error

    async def _send_fast(
        self, batch: Sequence[Record], salts: dict[int, int], after: list[str]
    ) -> tuple[int, list[str]]:
        """Publish the records that `salts` selects as one fast batch.

        The arguments are as for `_exchange()`. Return `Responses.last_seq` and the message ids.
        """
        responses = self._batch_responses = fast_batch.Responses(len(salts))
        replies, ids = fast_batch.reply_subjects(self._expect(0), len(salts)), []
        for (number, salt), reply in zip(salts.items(), replies, strict=True):
            body, fields = batch[number].body, self._headers(batch, number, after, salt)
            ids.append(fields[_ID])
            await self._client.publish(self._subject, body, reply=reply, headers=fields)
            if len(ids) % _FAST_CHUNK == 0:
                await asyncio.sleep(0)
        await self._answered.wait()
        return responses.last_seq, ids

    async def _recall(self, ids: Sequence[str]) -> list[int | None]:
        """Return the stream sequence number that the server remembers for each message id.

        The number is 0 for an unknown id, and None if the server cannot tell, as in an election. To
        ask the server, this method publishes an empty message with each id. The server does not
        store those messages.
        """
        inbox = self._expect(len(ids))
        for number, each in enumerate(ids):
            fields, reply = {_ID: each} | _INVALID, f"{inbox}.{number}"
            await self._client.publish(self._subject, b"", reply=reply, headers=fields)
        await self._answered.wait()
        return [_remembered(self._acks[number]) for number in range(len(ids))]

    async def _send_serially(
        self, batch: Sequence[Record], after: list[str], timeout_s: float, salts: dict[int, int]
    ) -> dict[int, Any]:
        """Send each record after the previous one is stored, and stop well before the timeout."""
        acks: dict[int, Any] = {}
        deadline = monotonic() + _SERIAL_SHARE * timeout_s
        for number, salt in salts.items():
            ack = (await self._send_ordinary(batch, after, timeout_s, {number: salt}))[number]
            try:
                count_accepted([ack])
            except RecordRefused:
                if not number:
                    raise
                break  # The next write begins with this record, and raises the error again.
            acks[number] = ack
            if self._may_be_rejected or monotonic() >= deadline:
                break
        return acks

    async def _send_ordinary(
        self, batch: Sequence[Record], after: list[str], timeout_s: float, salts: dict[int, int]
    ) -> dict[int, Any]:
        """Publish the records that `salts` selects, and return the responses by index.

        The arguments are as for `_exchange()`. If the server drops a record as a duplicate although
        the stream no longer has the original, send the record again under a new id.
        """
        acks: dict[int, Any] = {}
        while salts:
            acks |= await self._exchange(batch, salts, after)
            seqs = {n: acks[n].get("seq", 0) for n in salts if acks[n].get("duplicate")}
            self._saw_duplicate |= bool(seqs)
            for number, seq in list(seqs.items()):
                if seq > self._first_batch_after:
                    acks[number] = {"seq": seqs.pop(number), "from_batch": True}
            if not all(seqs.values()) and self._clustered and not self._may_be_rejected:
                # The server reports a duplicate without a sequence number if the original was
                # rejected or is still being replicated. To tell which, wait for replication by
                # calling last_accepted(), and then send the record again under the same id.
                await self._messages.last_accepted(timeout_s)
                self._may_be_rejected = True
                salts = {number: salts[number] for number in seqs}
                continue
            stored = await self._messages.offsets_at(seqs.values()) if seqs else {}
            salts = {n: salts[n] + 1 for n in seqs if stored.get(seqs[n]) != batch[n].offset}
        return acks

    async def _exchange(
        self, batch: Sequence[Record], salts: dict[int, int], after: list[str]
    ) -> dict[int, Any]:
        """Publish the records whose indexes in `batch` are the keys of `salts`.

        `after` has the `Mpq-After` header of each record. The values of `salts` are passed to
        `Messages.id_of()`. Return the responses by index.
        """
        inbox = self._expect(len(salts))
        for number, salt in salts.items():
            body, fields = batch[number].body, self._headers(batch, number, after, salt)
            reply = f"{inbox}.{number}"
            await self._client.publish(self._subject, body, reply=reply, headers=fields)
            # Yield to the event loop after every _CHUNK messages so that it sends them, but not in
            # a cluster. A NATS 2.9 cluster has been seen to lose exactly one such chunk of a batch
            # when its leader was killed.
            if number % _CHUNK == _CHUNK - 1 and not self._clustered:
                await asyncio.sleep(0)
        await self._answered.wait()
        return self._acks

    def _headers(
        self, batch: Sequence[Record], number: int, after: list[str], salt: int
    ) -> dict[str, str]:
        record = batch[number]
        fields = {_ID: self._messages.id_of(record, salt), AFTER: after[number]}
        if not number:
            fields[CONTIGUOUS] = "1"
        if record.headers:
            fields[HEADERS] = json.dumps(dict(record.headers))
        return fields

    def _expect(self, responses: int) -> str:
        """Start a new group of messages, and return the prefix for their reply subjects.

        Responses to earlier groups are now only checked for conflicts. `responses` is the number of
        responses after which `_answered` is set. It is 0 for a fast batch, whose end
        `_batch_responses` detects.
        """
        self._exchange_id += 1
        self._acks, self._wanted, self._other_stream = {}, responses, ""
        self._groups[self._exchange_id] = self._acks
        self._answered.clear()
        return f"{self._inbox}.{self._exchange_id}"

    async def _note_ack(self, message: Any) -> None:
        _, exchange_id, index = message.subject.rsplit(".", 2)
        if (acks := self._groups.get(int(exchange_id))) is None:
            return
        if not (ack := self._parse(message)):
            return
        if (first := acks.setdefault(int(index), ack)) is ack:
            if acks is self._acks and len(acks) == self._wanted:
                self._answered.set()
        elif self._domain and ("error" in first or "error" in ack):
            # The confirmation has named the expected domain, so the rejection came from elsewhere.
            acks[int(index)] = first if "error" in ack else ack
        else:
            self._has_conflict |= first.get("seq", 0) != ack.get("seq", 0)

    async def _note_batch_response(self, message: Any) -> None:
        is_current = message.subject.startswith(f"{self._inbox}.{self._exchange_id}.")
        response = self._parse(message) if is_current and not self._answered.is_set() else None
        if response and self._batch_responses.add(message.subject, response):
            self._answered.set()

    def _parse(self, message: Any) -> Any:
        """Return the publish response in `message` as a dict, or None if another stream sent it."""
        if message.headers and message.headers.get("Status") == "503":
            return {"error": {"description": NO_RESPONDER}}
        if stored := self._stored.fullmatch(message.data):
            return {"seq": int(stored[1])}
        stream = (response := json.loads(message.data)).get("stream")
        # A rejection does not name its domain.
        domain = self._domain if "error" in response else response.get("domain", "")
        if not stream or (stream, domain) == (self._stream, self._domain):
            return response
        # Do not accept another stream's ack, because the sink has not checked that stream's
        # settings.
        self._other_stream = stream + (
            f" in the domain {domain!r}" if domain != self._domain else ""
        )
        return None
