"""Identify and read the messages that the NATS sink has published for one queue.

A message's id is UUID:EPOCH:SEQ:HASH. The server drops a message whose id it has recently seen on
any subject, and acknowledges it as a duplicate. HASH covers the subject, enqueue time and body, so
that a different item with the same offset is not dropped. Ids without a hash are also recognized.

The server also remembers the ids of messages that it has discarded. A NATS 2.10 cluster even
remembers the ids of rejected messages. A message can therefore be dropped as a duplicate although
the stream does not have the original. The sink then resends the message under another id.
"""

import base64
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from nats.js import api

from mpqueue import _native
from mpqueue._model.forwarding.ledger import Sent
from mpqueue._model.offset import Offset
from mpqueue.forward.nats.chain import (
    GAP_SEARCH_LIMIT,
    Link,
    NextLink,
    find_break,
    last_between,
    list_breaks,
)
from mpqueue.forward.nats.errors import WRONG_LAST_SEQUENCE, describe_rejection
from mpqueue.forward.nats.reads import Requests
from mpqueue.forward.record import Record
from mpqueue.forward.sink import SinkRefused, SinkUnavailable

HEADERS = "Mpq-Headers"
AFTER = "Mpq-After"
CONTIGUOUS = "Mpq-Whole"
NO_OFFSET: Offset = (0, 0)
# Replaces a message's timestamp if the sink dropped the connection to avoid receiving the body. The
# timestamp follows the body in the server's response. See `nats.reads`.
UNKNOWN_TIME = "unknown"

# The assumed maximum time until a stored message is on disk. By default, NATS syncs every two
# minutes.
_UNSYNCED = timedelta(minutes=5)
# To give a record another message id, the sink XORs the id's hash with a salt, which never exceeds
# this value. If the XOR of two such hashes is larger, they therefore belong to different items.
_SALT_MAX = 1 << 32
# These values limit how many messages are requested at once, because the server disconnects a
# client that has 64 MiB of unread responses or receives them too slowly. The responses to one group
# of requests must fit in _PIPELINE_BYTES, assuming that they are as large as in the previous group.
# They must fit in _PIPELINE_BYTES_MAX even if every message has the maximum size.
_PIPELINE_BYTES, _PIPELINE_BYTES_MAX = 1 << 18, 1 << 25


class _Reader:
    """Reads a subject's messages in order, and requests later ones early to save round trips.

    The responses to the last group of requests are cached and can become outdated, so use a new
    instance for each search.
    """

    def __init__(self, requests: Requests, subject: str) -> None:
        self._client, self._requests, self._subject = requests.client, requests, subject
        self._responses: dict[int, Any] = {}
        self._used = self._count_max = 0

    async def next(self, seq: int) -> Any:
        """Return the subject's first raw message at or after a sequence number, or None."""
        if seq not in self._responses:
            # Request several consecutive sequence numbers at once. Each response has the subject's
            # first message at or after the requested number. If the subject has only messages 10
            # and 50, for example, the requests for 11 to 50 all return message 50, and only one is
            # useful. Therefore request fewer numbers if few of the previous responses were used.
            count = min(4 * self._used, 2 * len(self._responses), self._count_max)
            client, numbers = self._client, range(seq, seq + max(1, count))
            quoted = json.dumps(self._subject).encode()
            self._responses = await self._requests.fetch(
                {n: b'{"seq":%d,"next_by_subj":%b}' % (n, quoted) for n in numbers}
            )
            fitting = len(self._responses) * _PIPELINE_BYTES // self._requests.size
            self._used, self._count_max = 0, min(fitting, _PIPELINE_BYTES_MAX // client.max_payload)
        self._used += 1
        return self._responses[seq]


class Messages:
    """The messages of a queue's subject, read from the stream's leader."""

    def __init__(self, client: Any, stream: str, subject: str, uuid: str, timeout_s: float) -> None:
        self.client = client
        self.stream = stream
        self.subject = subject
        self._uuid = uuid
        self._requests = Requests(client, stream, timeout_s)
        self._timeout_s = timeout_s

    async def get(self, **which: Any) -> Any:
        """Return one message of the stream without its body, or None if there is no such message.

        Pass either `seq`, a stream sequence number, or `last_by_subj`, a subject whose newest
        message to return.
        """
        raw = (await self._requests.fetch({0: json.dumps(which).encode()}))[0]
        return raw and api.RawStreamMsg(raw["subject"], raw["seq"], headers=_headers(raw))

    async def last(self) -> Any:
        """Return the subject's newest message, or None if the subject is empty."""
        if message := await self.get(last_by_subj=self.subject):
            return message
        # After a subject's newest message has been removed, `last_by_subj` in NATS 2.9 can find
        # nothing although older messages remain. Search for them by sequence number instead.
        manager = self.client.jsm(timeout=self._timeout_s)
        state = (await manager.stream_info(self.stream, self.subject)).state
        end = state.last_seq + 1 if state.subjects else 0
        while not message and (link := await last_between(self.next_link, 0, end)):
            message, end = await self.get(seq=link.seq), link.seq  # A reader may have removed it.
        return message

    async def check_not_diverted(self, seqs: list[int]) -> None:
        """Raise SinkRefused if a newly confirmed message was stored under another subject.

        `seqs` has the stream sequence numbers of those messages. A subject mapping in the server's
        configuration can divert a message, and the server's response to a publish does not show it.
        Messages that readers have already removed are ignored.
        """
        absent = sorted(set(seqs).difference(await self.offsets_at(seqs)))
        size = _PIPELINE_BYTES_MAX // self.client.max_payload
        while absent:
            group = {seq: b'{"seq":%d}' % seq for seq in absent[: max(1, size)]}
            responses = await self._requests.fetch(group)
            for raw in responses.values():
                if raw and raw["subject"] != self.subject:
                    raise SinkRefused(
                        f"the server stored a message for {self.subject} under the subject "
                        f"{raw['subject']}; remove the mapping from the server's configuration"
                    )
            absent = [seq for seq in absent if seq not in responses]

    async def offsets_at(self, seqs: Iterable[int]) -> dict[int, Offset]:
        """Map each of the stream sequence numbers `seqs` to the offset of the item stored there.

        A number is omitted if the subject has no message with that number.
        """
        return {link.seq: link.offset for link in await self.links_at(seqs)}

    async def links_at(self, seqs: Iterable[int]) -> list[Link]:
        """Return the subject's messages that have one of the stream sequence numbers `seqs`.

        Skipping a range of removed messages takes only one request.
        """
        next_link, link, found = self.scan(), None, []
        for seq in sorted(filter(None, seqs)):
            if (not link or link.seq < seq) and not (link := await next_link(seq)):
                break
            if link.seq == seq:
                found.append(link)
        return found

    async def locate(self, ids: Sequence[str], first: int, last: int) -> dict[str, int]:
        """Find the subject's messages with these ids, between two stream sequence numbers.

        The search includes `first` and `last`. Return a map from each id that was found to its
        message's stream sequence number.
        """
        missing, found = set(ids), {}
        reader, seq = self._reader(self.subject), first
        while missing and seq <= last and (raw := await reader.next(seq)):
            if (message_id := _headers(raw).get("Nats-Msg-Id", "")) in missing:
                missing.remove(message_id)
                found[message_id] = raw["seq"]
            seq = raw["seq"] + 1
        return found

    async def next_link(self, seq: int) -> Link | None:
        """Return the subject's first message at or after a sequence number."""
        return await self.scan()(seq)

    async def time_of(self, seq: int) -> str:
        """Return when the subject's message with this sequence number was stored.

        The result is "" if there is no such message, and UNKNOWN_TIME if its body was skipped.
        """
        link = await self.next_link(seq) if seq else None
        return link.time if link and link.seq == seq else ""

    def scan(self, known: Mapping[int, Link] = {}) -> NextLink:
        """Return a function like `next_link()` that is faster for reading messages in order.

        The function requests the following messages in advance. It does not read the messages in
        `known`, whose keys are stream sequence numbers.
        """
        reader = self._reader(self.subject)

        async def next_link(seq: int) -> Link | None:
            return known.get(seq) or self._link(await reader.next(seq))

        return next_link

    async def recent_links(
        self, last: Any, confirmed: Offset, confirmed_seq: int, read: dict[int, Link]
    ) -> tuple[dict[Offset, Offset], dict[Offset, int], Offset]:
        """Read the subject's newest messages, in growing ranges that go back from `last`.

        Reading stops after a range that contains the confirmed message or one with the `Mpq-Whole`
        header, or when about `GAP_SEARCH_LIMIT` messages have been read. Each message is added to
        `read` under its stream sequence number. `confirmed` and `confirmed_seq` are the offset and
        stream sequence number of the last confirmed message.

        Return three values: a map from each offset to the offset of its successor, a map from each
        offset to its stream sequence number, and the highest offset with `Mpq-Whole`, or (0, 0).
        """
        links: dict[Offset, Offset] = {}
        numbers: dict[Offset, int] = {}
        contiguous, next_link = NO_OFFSET, self.scan()
        seq, until, back = (last.seq, last.seq + 1, 64) if last else (0, 0, 0)
        while seq < until and contiguous == NO_OFFSET and confirmed not in numbers:
            at = seq
            while at < until and (link := await next_link(at)):
                links[link.after], read[link.seq] = link.offset, link
                numbers[link.offset] = max(link.seq, numbers.get(link.offset, 0))
                if link.contiguous:
                    contiguous = max(contiguous, link.offset)
                at = link.seq + 1
            if len(links) >= GAP_SEARCH_LIMIT:
                break
            seq, until, back = max(1, last.seq - back), seq, back * 4
            if seq < confirmed_seq < until:
                seq = confirmed_seq
        return links, numbers, contiguous

    async def find_gap(
        self, deleted: set[int] | None, whole: bool, reordered: bool, until: Offset, sent: Sent
    ) -> tuple[Offset, int] | None:
        """Return the last message before the subject's first gap, or None if there is no gap.

        The message is returned as its item's offset and its stream sequence number.

        Args:
            deleted: The server's list of removed messages, or None to read all messages.
            whole: Whether to report a gap if the queue's first messages are missing.
            reordered: Whether the first messages may have been resent, and must therefore be
                searched for later in the stream too.
            until: If `deleted` is None, the offset that the messages must reach.
            sent: `Source.sent`. See `Link.corrected()`.
        """
        read = partial(_read_corrected, sent)
        holes = _holes(deleted)
        while True:
            first = await read(self.next_link, 1)
            if whole and (first is None or first.after != NO_OFFSET):
                if first and reordered:
                    return await find_break(partial(read, self.scan()), (NO_OFFSET, 0), None, until)
                return NO_OFFSET, 0
            next_link = partial(read, self.scan() if holes is None else self.next_link)
            gap = first and await find_break(next_link, (first.offset, first.seq), holes, until)
            # Accept the gap only if the message before it still exists. Otherwise a reader removed
            # the oldest messages during the search, so search again.
            if not gap or await self.get(seq=gap[1]):
                return gap

    async def list_gaps(
        self, deleted: set[int] | None, end: int, until: Offset, sent: Sent
    ) -> list[tuple[Offset, Offset]]:
        """Return the ranges of offsets up to `until` for which the subject has no messages.

        `end` is the stream sequence number of the newest message. `deleted` is the server's list of
        removed messages, or None to read all messages. `sent` is `Source.sent`.
        """
        next_link = self.scan() if deleted is None else self.next_link
        read = partial(_read_corrected, sent, next_link)
        return await list_breaks(read, _holes(deleted), end, until)

    def read_back(self, first: Offset, last: Offset, run: Callable[[Any], Any]) -> Iterator[Offset]:
        """Yield the offsets of the subject's messages, newest group of messages first.

        The caller uses them to find out which items from the offset `first` to `last` are stored.
        The offsets are not sorted, and can lie outside that range. `run` executes a coroutine in
        the event loop. Reading stops when:

        - the messages form an unbroken chain from `last` back to an offset below `first`,
        - about `GAP_SEARCH_LIMIT` messages below `first` have been read, or
        - the start of the stream is reached.
        """
        newest, next_link = run(self.last()), self.scan()
        until, older = newest.seq + 1 if newest else 0, 0
        links: dict[Offset, Offset] = {}
        while until > 1 and last >= first and older < GAP_SEARCH_LIMIT:
            at = start = max(1, until - 64 - (newest.seq - until) // 4)
            while (link := run(next_link(at))) and link.seq < until:
                yield link.offset
                links[link.offset], at = link.after, link.seq + 1
                older += link.offset < first
            while last in links:
                last = links.pop(last)
            until = start

    async def find_unreadable(
        self,
        first: int,
        last: int,
        stop_at: Callable[[int], object],
        note: Callable[[range], object],
        recent: bool = True,
    ) -> None:
        """Read the stream's messages `first` to `last`, and report those that are missing.

        Every message is read, because the server verifies a checksum only when it is asked for the
        message, and does not report the subject of a corrupt one.

        Args:
            first: The first stream sequence number to read.
            last: The last stream sequence number to read.
            stop_at: Called with each sequence number before it is read. A true result ends reading.
            note: Called with each range of missing sequence numbers as soon as it is found, because
                the next request may fail.
            recent: Whether to read only the messages that were stored shortly before `last`.
        """
        seq = await self._first_unsynced(first, last) if recent else first
        reader = self._reader(">")
        while seq <= last and not stop_at(seq):
            found = await reader.next(seq)
            if seq < (end := found["seq"] if found else seq + 1):
                note(range(seq, end))
            seq = end + bool(found)

    async def verify_recent(self, first: int, last: int, stop_at: Callable[[int], object]) -> bool:
        """Return whether the subject's recent messages prove that none of them is unreadable.

        The arguments are as for `find_unreadable()`, but other subjects are not read. The server
        silently skips a corrupt message, so the proof is that the items are consecutive. None of
        them may have been resent, because older items could then be stored between them.
        """
        seq, next_link = await self._first_unsynced(first, last), self.scan()
        link = await next_link(seq)
        if not link or not (link.seq == seq or await self._has_none_between(seq, link)):
            return False
        while link.seq < last and not stop_at(link.seq):
            previous, link = link, await next_link(link.seq + 1)
            if not (link and link.follows(previous.offset)):
                return False
        return True

    async def _has_none_between(self, seq: int, link: Link) -> bool:
        """Return whether the subject is known to have had no message from `seq` until `link`."""
        if link.after == NO_OFFSET:
            return link.offset[1] == 1
        if link.contiguous and link.after_seq < seq:
            # In this message, the bound is the highest number among all earlier confirmed messages.
            return link.follows(link.after)
        previous = await last_between(self.next_link, link.after_seq - 1, seq)
        return bool(previous and link.follows(previous.offset))

    async def _first_unsynced(self, first: int, last: int) -> int:
        """Return the number of the oldest message that may have been unflushed when `last` arrived.

        The result is at least `first`. A message whose time is unknown is assumed to be recent.
        """

        async def time_of(seq: int) -> datetime | None:
            found = await self._reader(">").next(seq)
            in_range = found and found["seq"] <= last and "time" in found
            return datetime.fromisoformat(found["time"][:19]) if in_range else None

        # Find the time at which the message `last` was stored. If it is gone, use the time of the
        # nearest earlier message, because the next later one can be much newer.
        low, high, newest = max(first, 1), last, await time_of(last)
        if not newest:
            while low < high:
                middle = (low + high) // 2
                if time := await time_of(middle):
                    low, newest = middle + 1, time
                else:
                    high = middle
        seq, high = max(first, 1), last
        while newest and seq < high:
            middle = (seq + high) // 2
            if (time := await time_of(middle)) and time < newest - _UNSYNCED:
                seq = middle + 1
            else:
                high = middle
        return seq

    async def last_accepted(self, timeout_s: float) -> int:
        """Return the stream sequence number of the last message that the leader has accepted.

        That message may still be waiting for replication. This method publishes a message with an
        impossible `Nats-Expected-Last-Sequence`, and reads the actual number from the rejection. A
        NATS 2.10 leader responds only after it has stored or rejected all earlier messages.

        Raise SinkUnavailable if the message is rejected for another reason.
        """
        headers = {"Nats-Expected-Last-Sequence": str(1 << 59)}
        reply = await self.client.request(self.subject, b"", timeout_s, headers=headers)
        error = (ack := json.loads(reply.data)).get("error", {})
        if error.get("err_code") != WRONG_LAST_SEQUENCE:
            raise SinkUnavailable(describe_rejection(ack))
        number = error.get("description", "").rpartition(" ")[2]  # "wrong last sequence: 12"
        return int(number) if number.isdigit() else 0

    async def has_id_at(self, message_id: str, seq: int) -> bool:
        """Return whether the subject stores a message with this id under this sequence number."""
        message = await self.get(seq=seq)
        is_own = message and message.subject == self.subject
        return bool(is_own) and message.headers.get("Nats-Msg-Id") == message_id

    async def ends_with_other_item(self, record: Record, seq: int) -> bool:
        """Return whether the stream has a different item under the record's offset.

        Only two messages are examined: the one with the stream sequence number `seq`, and the
        subject's newest one. Items are compared by the hash in their message ids.
        """
        message: Any = await self.get(seq=seq) if seq else None
        if self.own_offset(message) != record.offset:
            message = await self.last()
        if self.own_offset(message) != record.offset:
            return False
        return self.is_same_item(message.headers["Nats-Msg-Id"], record) is False

    def is_same_item(self, message_id: str, record: Record) -> bool | None:
        """Return whether the hash in a message id is that of `record`, or None if it has none."""
        stored, own = (each.split(":")[3:] for each in (message_id, self.id_of(record, 0)))
        return int(stored[0], 16) ^ int(own[0], 16) <= _SALT_MAX if stored else None

    def id_of(self, record: Record, salt: int) -> str:
        """Return a message id for a record. Each value of `salt` gives a different id."""
        (epoch, seq), body, _, enqueued_at = record
        which = _native.xxh64(f"{self.subject}{enqueued_at:.3f}".encode()) ^ _native.xxh64(body)
        return f"{self._uuid}:{epoch}:{seq}:{which ^ salt:x}"

    def offset(self, message: Any) -> Offset:
        """Return the (epoch, seq) of a message's item, as stated in the message's id.

        Raise SinkRefused if this queue did not send the message.
        """
        return self._offset(message.headers or {})

    def _offset(self, headers: Mapping[str, str]) -> Offset:
        uuid, *offset = headers.get("Nats-Msg-Id", "").split(":")
        if uuid != self._uuid or len(offset) not in (2, 3):
            raise SinkRefused(
                f"subject {self.subject} has messages from another publisher; use another --name"
            )
        return int(offset[0]), int(offset[1])

    def own_offset(self, message: Any) -> Offset | None:
        """Return the (epoch, seq) of a message's item, or (0, 0) if it has another subject.

        Return None if `message` is None.
        """
        if message is None:
            return None
        return self.offset(message) if message.subject == self.subject else NO_OFFSET

    def _reader(self, subject: str) -> _Reader:
        return _Reader(self._requests, subject)

    def _link(self, raw: Any) -> Link | None:
        if raw is None:
            return None
        headers, time = _headers(raw), raw.get("time", UNKNOWN_TIME)
        offset, (epoch, seq, *bound) = self._offset(headers), map(int, headers[AFTER].split(":"))
        details = CONTIGUOUS in headers, bound[0] if bound else 0, time, headers["Nats-Msg-Id"]
        return Link((epoch, seq), offset, raw["seq"], *details)


def may_follow_later_items(message: Any) -> bool:
    """Return whether a later item may be stored before `message`. See `nats.inventory`."""
    if message is None:
        return False
    return (message.headers or {}).get(AFTER, "").split(":")[2:] in ([], ["0"])


async def _read_corrected(sent: Sent, next_link: NextLink, seq: int) -> Link | None:
    link = await next_link(seq)
    return link.corrected(sent) if link else None


def _holes(deleted: set[int] | None) -> list[int] | None:
    """Return the first sequence number of each range of removed messages."""
    return None if deleted is None else sorted(n for n in deleted if n - 1 not in deleted)


def _headers(raw: Any) -> dict[str, str]:
    lines = base64.b64decode(raw.get("hdrs", "")).decode("latin-1").split("\r\n")
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
