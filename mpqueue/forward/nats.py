"""NATS JetStream: `nats://HOST`, `tls://HOST`.

The records of a queue are the messages of the subject `mpq.NAME.UUID`, in whatever stream takes it.
Their id is UUID:EPOCH:SEQ:HASH, so that the server drops what a connection that was given up sends
late. It confirms what it drops, and compares ids across subjects: the hash of subject, time and
body keeps it from dropping another item of the same number. Ids without a hash are read as well.

A batch is published without waiting in between, and a message may then be missing among others:
while a cluster chooses a leader, or where a smaller one still had room. So each names the one
before it, and the mark is where this chain ends, not simply the last message. What lies behind a
gap is sent again; the server drops it by its id, within the stream's `duplicate_window`. Near the
bounds of a stream, messages are sent one by one, which leaves no gaps.

Limits and readers remove messages, which breaks the chain, too. Two things tell that from a loss.
The first and the last message of a batch are sent when all before them is confirmed, and say so.
And the receipt is the stream's own number of the confirmed message: a stream that has not come so
far, or has another message there, was set back.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, TypeVar

from mpqueue import _native
from mpqueue.forward.sink import RecordRefused, SinkRefused, SinkUnavailable, missing
from mpqueue.forward.url import shown, split

try:
    from nats import errors
    from nats.aio.client import Client
    from nats.js import api
    from nats.js import errors as js_errors
except ImportError as error:
    raise missing("nats-py", "nats", error) from error

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record, Source
    from mpqueue.forward.sink import Terms

T = TypeVar("T")

STREAM = "mpq"
"""What --create calls the stream that it makes for all queues."""
HEADERS = "Mpq-Headers"
AFTER = "Mpq-After"
WHOLE = "Mpq-Whole"

_FAR_BACK = 8192  # messages among which a gap is looked for: a batch has to be shorter
_OVERHEAD = 512
_HEADERS_MAX = 65_535
_NEVER = (10054, 10097)  # the server's codes for a message, and for headers, that are too large
_FIRST: Mark = (0, 0)


class NatsSubject:
    """A `Sink`. See the module."""

    def __init__(self, url: str, terms: Terms) -> None:
        """Raises ValueError for a URL that cannot be."""
        parts = split(url)
        if not parts.hostname or parts.port == 0:
            raise ValueError(f"{shown(url)!r} names no host: nats://HOST")
        self.name = shown(url)
        self.receipt = 0
        self._url = url
        self._terms = terms
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread | None = None
        self._client: Any = None
        self._stream = ""
        self._subject = ""
        self._uuid = ""
        self._confirmed: Mark | None = None
        self._had: Mark = _FIRST  # confirmed before this connection: what is below is sent again
        self._last: Mark = _FIRST
        self._asked = False  # in this connection
        self._inbox = ""
        self._turn = 0
        self._writing: asyncio.Task[Any] | None = None
        self._acks: dict[str, Any] = {}
        self._settled: asyncio.Event

    # ---- for the forwarder, whose thread waits while the loop's works, also for pings in between

    def open(self, source: Source) -> None:
        """See Sink."""
        self.close()
        self._uuid, self._confirmed = source.uuid, source.confirmed
        self.receipt, self._asked = source.receipt, False
        self._had = source.confirmed or _FIRST
        self._subject = f"mpq.{source.name}.{source.uuid}"
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._run(self._connect())

    def high_water(self) -> Mark | None:
        """See Sink."""
        found, self.receipt = self._run(self._find_last())
        self._last = found or _FIRST
        self._confirmed, self._asked = found, True
        return found

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        return self._run(self._publish(batch[: _FAR_BACK // 2]), self._terms.timeout_s)

    def close(self) -> None:
        """See Sink."""
        if self._thread is None:
            return
        asyncio.run_coroutine_threadsafe(self._disconnect(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._thread = None
        self._loop.close()

    def _run(self, work: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result(timeout_s)
        except CancelledError:
            raise SinkUnavailable("the connection was cut") from None
        except TimeoutError as error:
            raise SinkUnavailable("no answer in time") from error
        except (errors.MaxPayloadError, js_errors.APIError, errors.Error, OSError) as error:
            text = " ".join(str(error).split()) or type(error).__name__
            refused = (errors.AuthorizationError, errors.InvalidUserCredentialsError)
            if isinstance(error, refused) or "authorization" in text.lower():
                raise SinkRefused(text) from error
            raise SinkUnavailable(text) from error
        finally:
            future.cancel()

    # ---- in the loop

    async def _connect(self) -> None:
        complaints: list[Exception] = []

        async def note(error: Exception) -> None:
            complaints.append(error)

        async def cut() -> None:
            if self._writing is not None:  # the client would let a request wait for all its time
                self._writing.cancel()

        self._settled = asyncio.Event()
        self._client = Client()  # kept before it is connected, so that close() ends it either way
        try:
            await self._client.connect(
                self._url,
                allow_reconnect=False,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=self._terms.timeout_s,
                error_cb=note,
                closed_cb=cut,
                name=self._subject,
            )
        except errors.NoServersError:
            raise next(iter(complaints), SinkUnavailable("no server can be reached")) from None
        self._inbox = self._client.new_inbox()
        await self._client.subscribe(f"{self._inbox}.*.*", cb=self._note_ack)
        self._js = self._client.jetstream(timeout=self._terms.timeout_s)
        try:
            self._stream = await self._js.find_stream_name_by_subject(self._subject)
        except js_errors.NotFoundError:
            if not self._terms.create:
                raise SinkUnavailable(
                    f"no stream takes the subject {self._subject}; --create makes one"
                ) from None
            config = api.StreamConfig(
                name=STREAM, subjects=["mpq.>"], discard=api.DiscardPolicy.NEW
            )
            await self._js.add_stream(config)
            self._stream = STREAM
        found = await self._js.stream_info(self._stream)
        config = found.config
        self._readers_remove = config.retention != api.RetentionPolicy.LIMITS
        unread = config.retention == api.RetentionPolicy.INTEREST and not found.state.consumer_count
        if unread and not self._terms.allow_weak:
            raise SinkUnavailable(
                f"the stream {self._stream} keeps messages only for its consumers, and has none: "
                "add one, or allow it with --allow-weak"
            )
        if (limit := _discarding_limit(config)) and not self._terms.allow_weak:
            raise SinkRefused(
                f"the stream {self._stream} discards unread messages when it reaches {limit}; "
                "configure it to discard new messages, remove the limit, or pass --allow-weak"
            )
        self._bounded = config.discard == api.DiscardPolicy.NEW and (
            (config.max_bytes or -1) > 0 or (config.max_msgs or -1) > 0
        )
        self._size_max = self._client.max_payload, "the server's max_payload"
        if (config.max_msg_size or -1) > 0:
            self._size_max = min(self._size_max, (config.max_msg_size, "the stream's max_msg_size"))

    async def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            # close() alone would wait until a server that stands still has taken all bytes.
            with contextlib.suppress(AttributeError):  # it never was connected
                client._transport._io_writer.transport.abort()
            with contextlib.suppress(errors.Error, OSError):
                await asyncio.wait_for(client.close(), self._terms.timeout_s)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _find_last(self) -> tuple[Mark | None, int]:
        """With its receipt."""
        last = await self._message(subject=self._subject)
        if last is not None and self._mark(last) == self._confirmed:
            return self._confirmed, last.seq
        end = self._confirmed or _FIRST
        stands = await self._stands(last)
        links, receipts, whole = await self._chain(last)
        if stands:
            whole = max(whole, end)
            receipts.setdefault(end, self.receipt)
        # The oldest message names one that nobody has seen here, and that may have been refused:
        # unless it was confirmed, or lies further back than a batch is long.
        if end in links.values():
            whole = max(whole, end)
        elif links and (min(links) < end or len(links) >= _FAR_BACK):
            whole = max(whole, min(links))
        while whole in links:
            whole = links[whole]
        return (None, 0) if whole == _FIRST else (whole, receipts[whole])

    async def _chain(self, last: Any) -> tuple[dict[Mark, Mark], dict[Mark, int], Mark]:
        """Of the newest messages: which follows which, their receipts, and the highest one that
        stands for all before it."""
        links: dict[Mark, Mark] = {}
        receipts: dict[Mark, int] = {}
        whole = _FIRST
        seq, until, back = (last.seq, last.seq + 1, 64) if last else (0, 0, 0)
        while seq < until and whole == _FIRST and self._confirmed not in receipts:
            at = seq
            while at < until and (
                message := await self._message(seq=at, subject=self._subject, next=True)
            ):
                mark = self._mark(message)
                links[self._after(message)], receipts[mark] = mark, message.seq
                if WHOLE in message.headers:
                    whole = max(whole, mark)
                at = message.seq + 1
            if len(links) >= _FAR_BACK:
                break
            seq, until, back = max(1, last.seq - back), seq, back * 4
        return links, receipts, whole

    async def _stands(self, last: Any = None) -> bool:
        """The confirmed message is there, or was removed in the ordinary way.

        last: the newest message of the subject.
        """
        if self._confirmed is None or self.receipt < 0:
            return False
        if self.receipt and (message := await self._message(seq=self.receipt)):
            return message.subject == self._subject and self._mark(message) >= self._confirmed
        # Limits take the oldest first; a server that has crashed may keep the numbers it has lost.
        older = last is not None and self._mark(last) < self._confirmed
        if older and not self._readers_remove and not self._asked:
            return False
        state = (await self._js.stream_info(self._stream)).state
        return bool(self.receipt <= state.last_seq and state.messages < state.last_seq)

    async def _message(self, **which: Any) -> Any:
        try:
            return await self._js.get_msg(self._stream, **which)
        except js_errors.NotFoundError:
            return None

    def _id(self, record: Record) -> str:
        (epoch, seq), body, _, enqueued_at = record
        which = _native.xxh64(f"{self._subject}{enqueued_at:.3f}".encode()) ^ _native.xxh64(body)
        return f"{self._uuid}:{epoch}:{seq}:{which:x}"

    def _mark(self, message: Any) -> Mark:
        uuid, *mark = (message.headers or {}).get("Nats-Msg-Id", "").split(":")
        if uuid != self._uuid or len(mark) not in (2, 3):
            raise SinkRefused(f"the subject {self._subject} has messages of somebody else")
        return int(mark[0]), int(mark[1])

    def _after(self, message: Any) -> Mark:
        epoch, _, seq = message.headers[AFTER].partition(":")
        return int(epoch), int(seq)

    async def _publish(self, batch: Sequence[Record]) -> int:
        self._writing = asyncio.current_task()
        batch = self._possible(batch)
        if batch[0].mark < self._had:
            # A gap before the first message, or before the confirmed one, would not be looked for.
            below = [record for record in batch if record.mark < self._had]
            batch = below[:1] if self._last == _FIRST else below
        if self._bounded and not await self._has_room(batch):
            batch = batch[:1]
        if self.receipt and not await self._stands():  # restoring a stream cuts no connection
            raise SinkUnavailable("its last record is not the one that it had confirmed")
        taken = await self._send(batch[:-1] or batch)
        if taken == len(batch) - 1:
            with contextlib.suppress(RecordRefused):  # which is told when it is the first
                taken += await self._send(batch[-1:])
        return taken

    async def _send(self, batch: Sequence[Record]) -> int:
        self._turn += 1
        self._acks = {}
        self._settled.clear()
        self._wanted = len(batch)
        before = self._last
        for number, record in enumerate(batch):
            mark, body, headers, _ = record
            fields = {"Nats-Msg-Id": self._id(record), AFTER: f"{before[0]}:{before[1]}"}
            if not number:
                fields[WHOLE] = "1"
            if headers:
                fields[HEADERS] = json.dumps(dict(headers))
            reply = f"{self._inbox}.{self._turn}.{number}"
            await self._client.publish(self._subject, body, reply=reply, headers=fields)
            before = mark
        await self._settled.wait()
        taken = self._taken()
        self._last = self._confirmed = batch[taken - 1].mark
        self.receipt = self._acks[str(taken - 1)]["seq"]
        return taken

    def _taken(self) -> int:
        """How many of the batch are stored, from the first on, by the server's answers."""
        for number in range(self._wanted):
            answer = self._acks[str(number)]
            error = answer.get("error", {})
            if not error and answer.get("seq"):  # without one, it has no place in the stream
                continue
            text = error.get("description", "a message was not stored")
            if error.get("err_code") not in _NEVER:
                raise SinkUnavailable(text)
            if number:
                return number
            raise RecordRefused(text)
        return self._wanted

    def _possible(self, batch: Sequence[Record]) -> Sequence[Record]:
        """Those before the first one that the server would never take."""
        most, bound = self._size_max
        for number, record in enumerate(batch):
            size = _size(record)
            if size > most:
                why = f"{len(record.body)} bytes and headers exceed {bound}, {most}"
            elif size - len(record.body) > _HEADERS_MAX:
                why = "its headers exceed 64 KiB as JSON: put large values into the body"
            else:
                continue
            if number:
                return batch[:number]
            raise RecordRefused(why)
        return batch

    async def _has_room(self, batch: Sequence[Record]) -> bool:
        """The stream does, by far: others may write there, too."""
        found = await self._js.stream_info(self._stream)
        config, state = found.config, found.state
        size = sum(map(_size, batch))
        return all(
            (most or -1) <= 0 or now + 4 * more < most
            for now, more, most in (
                (state.bytes, size, config.max_bytes),
                (state.messages, len(batch), config.max_msgs),
            )
        )

    async def _note_ack(self, message: Any) -> None:
        *_, turn, number = message.subject.split(".")
        if int(turn) != self._turn:
            return
        if message.headers and message.headers.get("Status") == "503":
            self._acks[number] = {"error": {"description": "no stream takes the subject"}}
        else:
            self._acks[number] = json.loads(message.data)
        if len(self._acks) == self._wanted:
            self._settled.set()


def _discarding_limit(config: api.StreamConfig) -> str | None:
    """Return the size limit at which the stream drops its oldest messages, if it has one."""
    names = [] if config.discard == api.DiscardPolicy.NEW else ["max_msgs", "max_bytes"]
    if not config.discard_new_per_subject:
        names.append("max_msgs_per_subject")
    for name in names:
        if (getattr(config, name) or -1) > 0:
            return f"{name}={getattr(config, name)}"
    return None


def _size(record: Record) -> int:
    """Bytes of its message, at most."""
    headers = len(json.dumps(dict(record.headers))) if record.headers else 0
    return len(record.body) + headers + _OVERHEAD


make = NatsSubject
