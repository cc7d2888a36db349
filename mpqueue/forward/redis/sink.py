"""The Redis Streams sink, for a single server, Redis Sentinel and Redis Cluster.

Each queue writes to the stream `mpq:NAME:UUID`. A record becomes the entry EPOCH-(SEQ+1), with its
body in the field `d` and any headers as JSON in `h`. The stream's last id serves as the offset,
because Redis accepts only higher ids and remembers the last id even after entries are trimmed.
"""

import json
import re
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any

from redis import exceptions as errors

from mpqueue import _native
from mpqueue._model.forwarding.ledger import Kind, Sent, count_certain, offset_of
from mpqueue._model.forwarding.messages import Doubt
from mpqueue._model.offset import Offset
from mpqueue._util.plural import count
from mpqueue.forward.record import Record, Source
from mpqueue.forward.redis import omissions, replicas, requirements, scripts
from mpqueue.forward.redis.foreign import LastWrite
from mpqueue.forward.redis.foreign import entry_offset as _offset
from mpqueue.forward.redis.groups import (
    Group,
    History,
    Missed,
    Progress,
    Range,
    clip,
    count_lost,
    exclude,
    merge,
    subtract,
)
from mpqueue.forward.redis.info import (
    NO_ID,
    counters,
    has_every_entry,
    last_id_of,
    may_have_read,
    removed_until,
    seq_of,
)
from mpqueue.forward.redis.primary import FAILURES, IS_CLUSTER, IS_SENTINEL, Primary, sink_error
from mpqueue.forward.redis.receipt import MODULUS, OUTGROWN, Receipt
from mpqueue.forward.redis.removals import (
    HIDDEN_SKIP,
    Comparison,
    compare,
    describe_extent,
    describe_loss,
    describe_unconfirmed,
    may_hide_skip,
    refusal,
)
from mpqueue.forward.redis.requirements import if_permitted
from mpqueue.forward.sink import (
    ASYNC_FAILOVER,
    NO_RESPONSE,
    REPLICA_SETTINGS,
    BaseSink,
    RecordRefused,
    SinkChanged,
    SinkOptions,
    SinkRefused,
    SinkUnavailable,
    WriteConflict,
)

_OVERHEAD = 1 << 16
_SIZE_LIMITS = {"proto-max-bulk-len": 512 << 20, "client-query-buffer-limit": 1 << 30}
"""The settings that limit the size of a body, with their defaults."""
_LOWEST_LIMIT = 1 << 20  # The lowest value that Redis accepts for each of _SIZE_LIMITS.
_PENDING_MAX = 10_000  # The most pending (read but unacked) entries to list per XPENDING call.
# The most pending (read but unacked) entries that a routine check lists for each consumer group. It
# limits the check's cost and the size of `History`. Later entries are examined by a later check.
_OBSERVED_MAX = 1000
_RECOUNT_MAX = 10_000  # After a restart, _deficit() reads at most this many entries to count them.
_ACK_WAIT_S = 1.0  # How long a check waits for a reader to ack entries that it has just trimmed.
_STRING = b"$%d\r\n%b\r\n"  # A bulk string in the Redis protocol.
_ENTRY = 3 * _STRING


class RedisStream(BaseSink):
    """A `Sink` that appends to a Redis stream."""

    unverified: list[str] = []

    def __init__(self, url: str, options: SinkOptions) -> None:
        self._primary = Primary(url, options.timeout_s, options.on_warning)
        self.name, self.address = self._primary.name, self._primary.address
        self._options = options
        self.write_timeout = self._primary.timeout_s
        self._client: Any = None
        self._script = b""  # The SHA-1 digest of the Lua script that adds a batch.
        self.unverified = []
        self._warned = self._warned_of_groups = self._in_doubt = False
        self._receipt = Receipt()
        self._acked: Callable[..., str | None]
        self._sent: Sent
        self._key = ""
        self._last_id = NO_ID
        self._server = 0  # A hash of the server's run ID, which changes at every restart.
        self._hides_skips = False  # Whether the server counts trimmed entries as read by a group.
        self._term = 0  # A hash that changes at every restart and promotion of the server.
        # For each stream, the last check's `_term` and a map from each consumer group to an upper
        # bound on the number of entries that the group had missed. See _deficit().
        self._deficits: dict[str, tuple[int, dict[str, int]]] = {}
        self._histories: dict[str, History] = {}
        self._stored_until: dict[bytes, int] = {}  # The cached results of _count_until().
        self._body_max, self._size_setting = 0, ""

    @property
    def _notes(self) -> str:
        return json.dumps({"redis": self._deficits, "redis_groups": self._histories})

    @property
    def receipt(self) -> int:
        """The stream's counters as one integer. The forwarder saves it to detect a later loss."""
        return self._receipt.pack()

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self.close()
        self._source, self._sent_until = source, source.sent_until
        self._key = f"mpq:{source.name}:{source.uuid}"
        self._receipt, self._acked = Receipt.unpack(source.receipt), source.acked
        self._sent, self._in_doubt = source.sent, source.in_doubt
        self._count_received, self._heartbeat = source.count_received, source.heartbeat
        self._ledger_end = source.confirmed[1] if source.inherited and source.confirmed else None
        # Use the saved deficits and history for the stream that is being opened. For other streams,
        # such as that of a former name, prefer the values in memory, which may be newer.
        notes = json.loads(source.notes or "{}")
        saved = notes.get("redis", {})
        self._deficits = saved | self._deficits | {self._key: saved.get(self._key, (0, {}))}
        loaded = {key: History.load(*each) for key, each in notes.get("redis_groups", {}).items()}
        self._histories = loaded | self._histories | {self._key: loaded.get(self._key, History())}
        try:
            self._client = self._primary.connect(self._key)
            with suppress(errors.ResponseError):  # Naming the connection is optional.
                self._client.client_setname(f"mpqueue-forward:{source.host}:{source.name}")
            # Check that the server is a primary before the test write. A replica or sentinel would
            # reject the write with a less helpful error.
            self._check_settings()
            self._primary.reached = True
            self._check_writable()
            self._script = self._client.script_load(scripts.ADD).encode()
            self._last_write = LastWrite(self._client, self._key, source)
        except FAILURES as error:
            raise sink_error(error, self._primary.reached, self._key) from None

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        last = self._check_stream()
        # Ask the sentinels after the stream check, because they may promote another server while
        # that check is running. Batches that are written to the old primary would be lost.
        self._primary.check_elected()
        self.unverified += self._primary.unverified
        return last

    def _check_stream(self) -> Offset | None:
        try:
            self._check_settings()
            self._check_expiry()
            found = self._client.xinfo_stream(self._key)
            last = self._check_last_writer(found)
            self._check_entries(found)
        except FAILURES as error:
            if "no such key" in str(error).lower():
                original = not (self._receipt.seq or self._source.confirmed)
                if not original:
                    self._primary.check_not_migrating(self._key)
                repaired = self._in_doubt or self._receipt.server
                self._receipt = Receipt(server=self._server if repaired else 0)
                self._last_id, self._in_doubt = NO_ID, False
                self._deficits[self._key] = self._term, {}
                self._histories[self._key] = History(self._term, original=original)
                return None
            raise sink_error(error, self._primary.reached, self._key) from None
        self._last_id = last_id_of(found)
        return last

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        # Encode the request by hand, because redis-py's generic encoder is several times slower.
        entries: list[bytes] = []
        for (epoch, seq), body, headers, _ in batch:
            if len(body) > self._body_max:
                if entries:
                    break
                raise RecordRefused(
                    f"a body of {len(body)} bytes is too large for Redis; raise "
                    f"{self._size_setting}"
                )
            name = b"%d-%d" % (epoch, seq + 1)
            text = json.dumps(dict(headers)).encode() if headers else b""
            entries.append(_ENTRY % (len(name), name, len(body), body, len(text), text))
        keys = self._last_write.script_keys
        when = b"%.6f" % batch[len(entries) - 1].enqueued_at
        words = (b"EVALSHA", self._script, b"%d" % len(keys), *keys, self._last_id, when)
        start = [b"*%d\r\n" % (len(words) + 3 * len(entries))]
        start += [_STRING % (len(word), word) for word in words]
        connection = self._client.connection
        try:
            with self._primary.writing(connection, self.write_timeout):
                connection.send_packed_command([b"".join(start + entries)])
                self.prefetch()
                accepted = int(connection.read_response())
        except errors.TimeoutError:
            raise SinkUnavailable(NO_RESPONSE) from None
        except FAILURES as error:
            if ends := re.search(
                rb"the stream ends at (\S+)( \(a forwarded)?", str(error).encode()
            ):
                conflict, end = WriteConflict(str(error)), _offset(ends[1])
                if ends[2] and end and end >= batch[0].offset:
                    conflict._kept = end  # An earlier write arrived late, so nothing is lost.
                raise conflict from None
            if type(error) is errors.ConnectionError and sum(map(len, entries)) > _LOWEST_LIMIT:
                raise SinkUnavailable(
                    f"{str(sink_error(error, reached=True)).rstrip('.')}; if this repeats, check "
                    f"whether the batch exceeds the server's {' or '.join(_SIZE_LIMITS)}"
                ) from None
            raise sink_error(error, self._primary.reached, self._key) from None
        self._last_id = name
        self._receipt = self._receipt.after_write(batch[accepted - 1].offset[1], accepted)
        return accepted

    def close(self) -> None:
        """Implement `Sink.close`."""
        if self._client is not None:
            self._client.close()
            self._client.connection_pool.disconnect()
            self._client = None

    def _await_replicas(self, seconds: float) -> str:
        if "failover" not in self._rollback_risk:
            return ""
        deadline = time.monotonic() + seconds
        try:
            info = self._client.info("replication")
            target, connected = info.get("master_repl_offset", 0), info.get("connected_slaves", 0)
            expected = max(replicas.count(self._client, info), self._primary.replicas)
            with if_permitted():  # WAIT makes the replicas report their offsets at once.
                self._client.wait(connected, 20)
            while True:
                links = replicas.links(self._client.info("replication"))
                current = sum(link["offset"] >= target for link in links)
                if current >= connected or time.monotonic() >= deadline:
                    break
                time.sleep(0.005)
        except FAILURES as error:
            raise sink_error(error, reached=True) from None
        behind = expected - current
        return f"{count(behind, 'replica')} did not confirm them" if behind > 0 else ""

    def _ends_with_other_item(self, expected: Iterator[Record]) -> bool:
        return any(map(self._last_write.contradicts, expected))

    def _load_omissions(self) -> str:
        return omissions.load(self._client, self._key)

    def _save_omissions(self, text: str) -> None:
        omissions.save(self._client, self._key, text)

    def _read_back(self, first: Offset) -> Iterator[Offset]:
        try:
            with suppress(errors.NoPermissionError):
                yield from takewhile(first.__le__, self._offsets_back_from(self._last_id))
        except FAILURES as error:
            raise sink_error(error, reached=True, key=self._key) from None

    def _offsets_back_from(self, end: bytes) -> Iterator[Offset]:
        """Yield the offsets of the entries from the id `end` back to the first entry."""
        while entries := self._client.xrevrange(self._key, end, NO_ID, count=16):
            self._heartbeat()
            for entry_id, _ in entries:
                offset = _offset(entry_id) or (0, 0)
                yield offset
            end = b"%d-%d" % offset

    def _check_writable(self) -> None:
        try:
            self._client.register_script(scripts.PROBE)(keys=[self._key])
        except errors.ResponseError as error:
            if "Invalid stream ID" in str(error):
                return
            failure = sink_error(error, reached=True, key=self._key)
            with suppress(*FAILURES):  # Add the last ID to the error, as it can reveal a loss.
                found = self._client.exists(self._key) and self._client.xinfo_stream(self._key)
                failure._with_offset(_offset(last_id_of(found)) if found else None)
            raise failure from None

    def _check_expiry(self) -> None:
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

    def _check_last_writer(self, stream: dict[str, Any]) -> Offset | None:
        """Return the sink offset, or raise SinkRefused if another client has moved it."""
        last_id, term = last_id_of(stream), self._histories[self._key].term
        known = self._receipt.seq
        changed = (seq_of(last_id), self._term) != (known, term)
        last = self._last_write.check(_offset(last_id), stream["last-entry"], known, changed)
        self.unverified += self._last_write.unverified
        return last

    def _check_entries(self, stream: dict[str, Any]) -> None:
        """Update `_receipt` from XINFO STREAM. Raise SinkRefused if entries seem to be lost."""
        before, now, self._stored_until = self._receipt, counters(stream), {}
        known = before.baseline_for(now, self._sent)
        self._check_all_added(stream, known)
        since = compare(stream, before, known, self._histories[self._key])
        removed = since.moved and not has_every_entry(stream)
        if undone := removed and before.may_be_undone(now, self._server):
            self._in_doubt = True
        else:
            now = now._replace(server=before.next_server(now, self._server, self._sent_until))
        groups, denied = self._check_removals(stream, since, undone)
        self._save_groups(stream, since, groups, denied)
        self._receipt, self._in_doubt = now, False
        self._note_unverified_removals(stream)

    def _check_all_added(self, stream: dict[str, Any], known: Receipt) -> None:
        """Raise SinkRefused if the stream is a copy that never received some acked items."""
        if "entries-added" not in stream:
            self.unverified.append(
                "whether entries were deleted, because that check requires Redis 7"
            )
            return
        if absent := known.count_never_added(counters(stream), self._sent, self._count_received):
            problem = (
                f"at least {count(absent, 'acked item', 'were')} never added to {self._key}. "
                "Either the stream was replaced by a copy or another stream, or a failover has "
                "brought back a server that has those items only under a former name or UUID of "
                "this queue"
            )
        elif self._may_lack_inherited(stream, known):
            problem = describe_unconfirmed(self._key, self._ledger_end)
        else:
            return
        # --acked resend cannot fill the gap, because Redis accepts no id below the last one.
        if self._acked(Doubt.INCOMPLETE, describe_extent(absent)) != "skip":
            raise refusal(self._key, problem)
        # The operator has accepted the incomplete copy, so forget any loss that an earlier run
        # suspected. Otherwise, _check_removals() would require --acked again for that suspicion.
        self._in_doubt = False

    def _check_removals(
        self, stream: dict[str, Any], since: Comparison, undone: bool
    ) -> tuple[Any, str]:
        """Raise SinkRefused if entries may have been removed before a group processed them.

        Nothing is raised if --acked skip or --allow-weak accepts the loss. `undone` is true if a
        restart or failover may have brought back a stream that a resend had replaced. Return the
        consumer groups (None if listing them is denied), and the name of a denied command (or "").
        """
        history, checked, intact = since.history, since.checked, has_every_entry(stream)
        if (since.changed or history.unlisted is not None) and not intact:
            unread, groups, denied = self._count_removed_unread(
                stream, history, since.known, checked
            )
        else:
            unread, groups, denied = 0, self._groups(stream), ""
        examined = groups if since.changed and not intact else None
        ambiguous = bool(examined) and self._may_be_unread(stream, examined, history, checked)
        if (unread or ambiguous) and self._options.allow_weak and not self._in_doubt:
            # With --allow-weak, the stream may be capped on purpose. Count the loss and continue.
            ranges = subtract((checked, max(removed_until(stream))), history.acked)
            most = max(unread, sum(self._source.count_possible(*each) for each in ranges))
            if self._source.write_off(most):
                return groups, denied
        suspect = unread or ambiguous or (self._in_doubt and not intact)
        if suspect and self._acked(Doubt.UNREAD, describe_extent(unread)) != "skip":
            problem = describe_loss(self._key, unread, ambiguous, undone)
            raise refusal(self._key, problem)._with_offset(_offset(last_id_of(stream)))
        if examined and not suspect and may_hide_skip(since, self._term, removed_until(stream)[0]):
            self._options.on_warning(f"{self.name}: {HIDDEN_SKIP}")
        return groups, denied

    def _save_groups(
        self, stream: dict[str, Any], since: Comparison, groups: Any, denied: str
    ) -> None:
        """Remember which entries each group has acked and how many it missed, for the next check.

        `groups` and `denied` are the results of `_check_removals()`. If a command was denied, also
        record which removals remain unchecked.
        """
        history = since.history
        if groups is not None:
            unlisted = history.pending_checked(since.checked) if denied else None
            history = self._record_acks(stream, groups, history, since.checked)
            history = history._replace(unlisted=unlisted)
        elif denied:
            history = history._replace(postponed=since.checked)
        if denied:
            self._report_postponed(denied)
        if groups is not None:
            deficits = {
                group["name"].hex(): self._deficit_to_save(stream, group, since.changed)
                for group in groups
            }
            self._deficits[self._key] = self._term, deficits
        self._histories[self._key] = history

    def _note_unverified_removals(self, stream: dict[str, Any]) -> None:
        """Tell `forward --check`, through `unverified`, if removed entries may be unacked."""
        (trimmed, deleted), acked = removed_until(stream), self._histories[self._key].acked
        counted = "entries-added" in stream
        removed = not has_every_entry(stream) if counted else self._sent(0, trimmed)
        unacked = subtract((0, max(trimmed, deleted)), acked)
        if removed and (not acked or any(self._sent(*each) for each in unacked)):
            self.unverified.append(
                "whether removed entries were read and acknowledged, because no consumer group "
                "shows that they were"
            )
        elif deleted and acked:
            self.unverified.append(
                "whether all removed entries were read, because XDEL records only the highest ID "
                "that it has deleted"
            )

    def _may_lack_inherited(self, stream: dict[str, Any], known: Receipt) -> bool:
        """Return whether the stream of a former UUID or name may be an incomplete copy.

        The check compares the stream's count of added entries with the ledger. If this queue was
        restored from a backup, the original queue may have added entries that the ledger does not
        list. Those entries are subtracted from the count first, or they could mask missing ones.
        """
        now = counters(stream)
        if self._ledger_end is None or known.trimmed >= self._ledger_end:
            return False
        end = max(self._ledger_end, known.seq)

        def is_short(later: int) -> bool:
            then = now._replace(seq=end, added=max(0, now.added - later))
            return known.count_never_added(then, self._sent, self._count_received) > 0

        if now.seq <= end or not is_short(now.seq - end):
            return False
        # The test above assumed one entry for every sequence number after `end`, but the original
        # queue may have skipped some numbers. Count the actual entries and test again.
        start = max(end, *removed_until(stream))
        return is_short(start - end + self._count_after(start, last_id_of(stream)))

    def _count_after(self, seq: int, last_id: bytes) -> int:
        """Return an upper bound on the entries after the sequence number `seq`, up to `last_id`."""
        found, unread = 0, seq_of(last_id)
        with suppress(errors.NoPermissionError):
            for _, each in self._offsets_back_from(last_id):
                if each <= seq:
                    return found
                found, unread = found + 1, each - 1
        return found + unread - seq  # Unseen entries may just have been trimmed.

    def _groups(self, stream: dict[str, Any]) -> Any:
        """Return the stream's consumer groups, or None if the user may not list them."""
        try:
            return self._client.xinfo_groups(self._key) if stream["groups"] else ()
        except errors.NoPermissionError:
            return None

    def _report_postponed(self, command: str) -> None:
        verb = "acknowledged" if command == "XPENDING" else "read"
        subject = f"whether removed entries were {verb}, because {command} is not permitted"
        self.unverified.append(subject)
        if not self._warned_of_groups:
            self._warned_of_groups = True
            self._options.on_warning(
                f"{self.name}: it is unknown {subject}; permit {command} to enable this check"
            )

    def _observe(self, stream: dict[str, Any], groups: Any, history: History) -> History:
        """Return `history` with each consumer group's current position, from XINFO GROUPS."""
        states = {
            group["name"].hex(): Group(
                position=seq_of(group["last-delivered-id"]),
                used=may_have_read(group),
                counted=group.get("entries-read", 0) is not None,
            )
            for group in groups
        }
        return history.observe(states, self._term, seq_of(last_id_of(stream)))

    def _record_acks(
        self, stream: dict[str, Any], groups: Any, before: History, checked: int
    ) -> History:
        """Return `before` plus each group's acks of entries above the sequence number `checked`."""
        history, trimmed = self._observe(stream, groups, before), removed_until(stream)[0]
        acked, uncertain, last = dict[str, list[Range]](), list[Range](), seq_of(last_id_of(stream))
        for group in groups:
            name, listed = group["name"].hex(), last
            skipped = self._skipped(stream, group)
            if skipped.entries and skipped.until <= checked:
                continue  # The group missed entries in a trim that a later check will examine.
            progress, pending = history.groups[name], list[Range]()
            if group["pending"]:
                try:
                    found = self._pending(group, checked, last, _OBSERVED_MAX)
                except errors.ResponseError:  # XPENDING is denied, or the group is gone.
                    continue
                pending = [(seq - 1, seq) for seq in found]
                listed = found[-1] if len(found) == _OBSERVED_MAX else last
            # Redis sometimes recomputes a group's count of read entries, and then counts trimmed
            # entries as read. This happens at the group's first read, sometimes after a restart or
            # failover, and always in Redis 8 and Valkey 9. The group may never have read those
            # entries, so record them as only possibly acked (`uncertain`).
            earlier = before.groups.get(name, Progress())
            shows_skips = before.term == self._term and not self._hides_skips
            trusted = trimmed if shows_skips else earlier.position
            doubtful = trusted if earlier.read else 0, trimmed
            read = exclude(clip(progress.read, checked, listed), [skipped[:2], *pending])
            acked[name] = exclude(progress.acked, pending) + exclude(read, [doubtful])
            uncertain += clip(read, *doubtful)
        return history.record(acked, uncertain, trimmed)

    def _pending(self, group: dict[str, Any], after: int, until: int, limit: int) -> list[int]:
        """Return the seqs of up to `limit` entries in (after, until] that await a group's ack."""
        if not (spans := self._sent(after, until)):
            return []
        ids = (b"%d-%d" % offset_of(each + 1) for each in (spans[0].first, spans[-1].last))
        found = self._client.xpending_range(self._key, group["name"], *ids, limit)
        return [seq_of(each["message_id"]) for each in found]

    def _count_removed_unread(
        self, stream: dict[str, Any], history: History, known: Receipt, checked: int
    ) -> tuple[int, Any, str]:
        """Count the entries after `checked` that were removed before any group processed them.

        Return a lower bound on that count, the consumer groups (None if the user may not list
        them), and the name of a command that was denied (or ""). `stream` is the result of XINFO
        STREAM, and `known` has the counters of the last check.

        XINFO GROUPS runs after XINFO STREAM, so an entry that is read and trimmed in between does
        not seem lost. Without groups, the count is 0, because XREAD leaves no trace.
        """
        deadline, after = time.monotonic() + _ACK_WAIT_S, history.pending_checked(checked)
        while True:
            if (groups := self._groups(stream)) is None:
                return 0, None, "XINFO GROUPS"
            denied = ""
            try:
                pending = {g["name"].hex(): self._trimmed_pending(stream, g, after) for g in groups}
            except errors.NoPermissionError:
                pending, denied = {g["name"].hex(): [] for g in groups}, "XPENDING"
            total = self._count_lost(stream, groups, pending, history, known, checked)
            if not (total and any(pending.values())) or time.monotonic() >= deadline:
                return total, groups, denied
            time.sleep(_ACK_WAIT_S / 10)

    def _count_lost(
        self,
        stream: dict[str, Any],
        groups: Any,
        pending: dict[str, list[Missed]],
        history: History,
        known: Receipt,
        checked: int,
    ) -> int:
        """Return a lower bound on the removed entries that no consumer group has acked.

        For each group, count the removed entries that it missed and that no other group can have
        acked. Return the largest count and not the sum, because groups can miss the same entries.
        """
        history = self._observe(stream, groups, history)
        skipped = {group["name"].hex(): self._skipped(stream, group) for group in groups}
        acked = history.credited(skipped, pending)
        credited = merge([(0, checked), *acked])

        def lost(missed: Missed, ranges: Sequence[Range] = credited) -> int:
            return count_lost(missed, ranges, self._source.count_possible)

        total, end = 0, max(removed_until(stream))
        for name, (position, *_) in history.groups.items():
            unread = [
                Missed(after, end, self._count_removed_after(stream, after, known))
                for after, _ in subtract((position, end), credited)
            ]
            undelivered = max(map(lost, [skipped[name], *unread]))  # These ranges can overlap.
            unacked = sum(lost(each, acked) for each in pending[name] if each.until <= position)
            total = max(total, undelivered + unacked)
        return total

    def _may_be_unread(
        self, stream: dict[str, Any], groups: Any, history: History, checked: int
    ) -> bool:
        """Return whether Redis may have trimmed unread entries that `_count_lost()` cannot count.

        After an event such as a power cut, the ledger may not show which items in a range of
        sequence numbers were sent. `_count_lost()` returns a lower bound, so it counts no loss in
        such a range, even if Redis trimmed entries there before any consumer group read them.
        """
        now, history = counters(stream), self._observe(stream, groups, history)
        start = min((each.position for each in history.groups.values()), default=now.trimmed)
        # A group that has read as many entries as were removed has read every trimmed entry.
        done = (g for g in groups if (g.get("entries-read") or 0) >= max(1, now.removed))
        end = min([now.trimmed, *(seq_of(g["last-delivered-id"]) for g in done)])
        read = (each for g in history.groups.values() for each in (*g.read, *g.acked))
        credited = merge([(0, checked), *history.former, *history.uncertain, *read])
        spans = (span for each in subtract((start, end), credited) for span in self._sent(*each))
        return any(span.records and span.kind != Kind.SENT for span in spans)

    def _deficit(self, stream: dict[str, Any], group: dict[str, Any]) -> tuple[int, int]:
        """Return a lower and an upper bound on a consumer group's deficit.

        The deficit is the number of entries that the group has missed, because it skipped them or
        they were removed before it read them. For example, if 100 entries were ever added, the
        group has read 60, and 30 remain for it to read, its deficit is 10.
        """
        if group.get("entries-read") is None:
            return 0, 0  # The read count is unknown. Redis will treat all earlier entries as read.
        lag, last = stream["entries-added"] - group["entries-read"], seq_of(last_id_of(stream))
        delivered, (trimmed, deleted) = seq_of(group["last-delivered-id"]), removed_until(stream)
        start = max(delivered, trimmed)
        # Use the ledger to bound the unread entries, unless a queue rollback has cut it short.
        listed = self._sent(last - 1, last)
        most = self._source.count_possible(start, last) if listed else max(0, last - start)
        most = min(stream["length"], most)
        ahead = self._sent(max(delivered, trimmed, deleted), last)
        least = stream["length"] if delivered <= trimmed else count_certain(ahead)
        # If the ledger does not show exactly how many entries the group has left to read, count
        # them in the stream. That is slow, so do it only if entries were trimmed beyond the group's
        # position at the last check, or if a restart or failover has invalidated the saved deficit.
        overtaken = self._checked_position(group) < trimmed
        outdated = self._deficits[self._key][0] != self._term
        due = overtaken or (outdated and delivered - trimmed <= _RECOUNT_MAX)
        if due and delivered > trimmed and any(span.kind != Kind.SENT for span in ahead):
            with suppress(errors.NoPermissionError):
                most = least = stream["length"] - self._count_until(group["last-delivered-id"])
        return lag - most, max(0, lag - least)

    def _deficit_to_save(self, stream: dict[str, Any], group: dict[str, Any], changed: bool) -> int:
        """Return an upper bound on the entries that a group has missed, for the next check to use.

        `changed` is true if this check has examined removed entries.
        """
        (least, most), (term, saved) = self._deficit(stream, group), self._deficits[self._key]
        earlier = saved.get(group["name"].hex(), 0)
        if term != self._term:
            return most
        # If no entries were removed, this check did not look for losses. Do not increase the saved
        # deficit, because a later check detects a loss by how much the deficit has grown.
        if not changed:
            return min(most, earlier)
        # If the group had passed every removed entry at the last check, it has missed no new ones.
        passed = self._checked_position(group) >= max(removed_until(stream))
        return min(most, max(least, earlier)) if passed else most

    def _checked_position(self, group: dict[str, Any]) -> int:
        """Return the sequence number of a group's last delivered entry, as of the last check."""
        return self._histories[self._key].groups.get(group["name"].hex(), Progress()).position

    def _count_until(self, entry_id: bytes) -> int:
        """Return the number of stored entries up to and including `entry_id`.

        The result is cached until the next call to `_check_entries()`.
        """
        if entry_id not in self._stored_until:
            self._stored_until[entry_id] = sum(1 for _ in self._offsets_back_from(entry_id))
        return self._stored_until[entry_id]

    def _skipped(self, stream: dict[str, Any], group: dict[str, Any]) -> Missed:
        """Return the range and number of entries that a group has missed since the last check.

        The number is the growth of the group's `_deficit()`. It includes missed entries even if the
        group has since read later ones, except on servers such as Redis 8, which count removed
        entries as read. The result is empty after a restart or failover, because those events can
        lower the group's count of read entries, which would look like missed entries.
        """
        term, deficits = self._deficits[self._key]
        growth = self._deficit(stream, group)[0] - deficits.get(group["name"].hex(), 0)
        if growth <= 0 or not term or term != self._term:
            return Missed(0, 0, 0)
        # The group reads in order, so among the removed entries, it has read the older ones and
        # missed the newer ones. Find the range that covers the newest `growth` removed entries.
        end, size = max(removed_until(stream)), self._source.count_possible
        width = bisect_left(range(end), growth, key=lambda width: size(end - width, end))
        return Missed(end - width, end, growth)

    def _count_removed_after(self, stream: dict[str, Any], after: int, known: Receipt) -> int:
        """Return a lower bound on the entries removed since the last check with seq > `after`."""
        (trimmed, deleted), last = removed_until(stream), seq_of(last_id_of(stream))
        counted = known.count_removed_after(after, counters(stream), deleted, self._sent)
        if deleted <= after or deleted % MODULUS == known.deleted:
            checked = after < deleted <= trimmed  # Omit an entry whose XDEL was seen earlier.
            return max(counted, count_certain(self._sent(after, trimmed)) - checked)
        absent = count_certain(self._sent(after, last)) - int(stream["length"])
        return max(counted, absent, len(self._sent(deleted - 1, deleted)))

    def _trimmed_pending(
        self, stream: dict[str, Any], group: dict[str, Any], checked: int
    ) -> list[Missed]:
        """Return a group's pending (read but unacked) entries after `checked` that were trimmed.

        Some readers call XDEL before XACK, which leaves a processed entry both deleted and pending.
        If the newest deleted entry is pending, assume such a reader and count only later entries.
        Servers before Redis 7 do not report the newest deleted entry, so their result is empty.
        """
        if not (group["pending"] and "max-deleted-entry-id" in stream):
            return []
        trimmed, deleted = removed_until(stream)
        try:
            if deleted > checked and self._pending(group, deleted - 1, deleted, 1):
                checked = deleted
            found = page = self._pending(group, checked, trimmed, _PENDING_MAX)
            while len(page) == _PENDING_MAX:
                self._heartbeat()
                page = self._pending(group, page[-1], trimmed, _PENDING_MAX)
                found += page
            return [Missed(seq - 1, seq, 1) for seq in found]
        except errors.ResponseError as error:
            if "NOGROUP" not in str(error):  # The group may just have been destroyed.
                raise
        return []

    def _check_role(self, info: dict[str, Any]) -> None:
        """Raise if the server is a sentinel, a replica, or an unexpected Redis Cluster node."""
        mode = info.get("redis_mode") or info.get("server_mode")
        if mode == "sentinel":
            raise SinkRefused(IS_SENTINEL)
        if mode == "cluster" and self._primary.topology != "cluster":
            raise SinkRefused(IS_CLUSTER)
        # Raise a temporary error for a replica, because a failover may promote it.
        if info.get("role") == "slave":
            primary = f"{info.get('master_host')}:{info.get('master_port')}"
            text = f"the server is a replica of {primary}"
            if self._primary.topology not in ("sentinel", "cluster"):
                text += "; forward to the primary, or use redis+sentinel:// to follow failovers"
            error = SinkChanged(text)
            # Tell the forwarder which items the new primary has, by reporting this replica's last
            # ID. That ID is reliable only if the replica is read-only and connected to the primary.
            if info.get("master_link_status") == "up" and info.get("slave_read_only"):
                with suppress(errors.ResponseError):
                    error._kept = _offset(last_id_of(self._client.xinfo_stream(self._key)))
            raise error

    def _check_settings(self) -> None:
        """Check that the server is a primary with safe settings, and read its body size limit.

        Unless `allow_weak` is set, raise SinkRefused if the server may evict the stream or is too
        old. Weak persistence causes only a warning.
        """
        settings: dict[str, str] = {}
        with if_permitted():
            for pattern in ("maxmemory*", "*append*", *_SIZE_LIMITS):
                settings.update(self._client.config_get(pattern))
        self._body_max, self._size_setting = min(
            (int(settings.get(name, default)) - _OVERHEAD, name)
            for name, default in _SIZE_LIMITS.items()
        )
        info = {}
        with if_permitted():
            info = self._client.info()  # Managed servers often forbid CONFIG but allow INFO.
        self._check_role(info)
        major = requirements.major_version(info)
        self._hides_skips = major >= 8 or "valkey_version" in info  # Valkey reports Redis 7.2.
        self._server = min(_native.xxh64(str(info.get("run_id")).encode()) >> 48 or 1, OUTGROWN - 1)
        # A promotion changes master_replid2. Do not use master_replid, which a backup can change.
        term = f"{info.get('run_id')} {info.get('master_replid2')}"
        self._term = _native.xxh64(term.encode()) if "run_id" in info else 0
        self._rollback_risk, self.unverified = "", []
        if self._primary.topology in ("sentinel", "cluster") or replicas.count(self._client, info):
            self._rollback_risk, self.unverified = ASYNC_FAILOVER, [REPLICA_SETTINGS]
        elif settings.get("appendonly") == "no":
            self._rollback_risk = "a crash, because it has no append-only file"
        elif settings.get("appendfsync") == "everysec":
            self._rollback_risk = "a power cut, because appendfsync is everysec"
        policy = settings.get("maxmemory-policy") or info.get("maxmemory_policy", "")
        self.unverified += requirements.unreadable(settings, info, policy)
        if not self._options.allow_weak:
            requirements.refuse_weak(policy, info)
        if not (weakness := requirements.weak_persistence(settings, info)):
            return
        cause, remedy = weakness
        self.unverified.append(f"whether confirmed entries survive a crash, because {cause}")
        if not self._warned:
            self._warned = True
            self._options.on_warning(
                f"{self.name}: {cause}, so a crash can lose many confirmed entries; run "
                f"CONFIG SET {remedy}, and set retain for the queue"
            )


make = RedisStream
