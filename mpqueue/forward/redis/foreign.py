"""Detect the entries that another client has added to a queue's stream.

If another client adds an entry with `XADD KEY *`, Redis gives it the id that the queue's next item
would get. That item would then appear to be stored, although it was never sent. To tell its own
entries apart, the sink records the last id of each write in a second key.

If that key is missing or does not match the stream, the writer of the newest entry is unknown. The
sink then refuses to confirm the item that has this entry's id, so the item stays in the queue. If
the item was confirmed earlier, the sink only checks that the entry has the item's body.
"""

from typing import Any

from redis import exceptions as errors

from mpqueue._model.offset import Offset
from mpqueue._util.plural import count
from mpqueue.forward.record import Record, Source
from mpqueue.forward.redis import scripts
from mpqueue.forward.redis.primary import rename_command
from mpqueue.forward.sink import SinkRefused

_RECOVERY = (
    "Make the other writers use another stream. Then run {} and run the forwarder again, which "
    "resends the acked items. Alternatively, if the server has not lost any acked items, run the "
    "forwarder with another --name and with --acked skip"
)


def entry_offset(entry_id: bytes) -> Offset | None:
    """Return the offset of the record that is stored under an entry id."""
    epoch, _, number = entry_id.partition(b"-")
    return (int(epoch), int(number) - 1) if int(number) else None


class LastWrite:
    """A second Redis key, which records the last id that the forwarder wrote to a stream.

    If the stream ends at a later id, another client has added entries.
    """

    def __init__(self, client: Any, stream: str, source: Source) -> None:
        self._client, self._stream, self._source = client, stream, source
        self._key = f"mpq-omitted:{{{stream}}}:last"
        self._recovery = _RECOVERY.format(rename_command(stream))
        self.unverified: list[str] = []
        self._fields: dict[bytes, bytes] = {}  # The contents of the key at the last check.
        self.script_keys = [stream.encode(), self._key.encode()]
        try:
            client.register_script(scripts.PROBE)(keys=self.script_keys[::-1])
        except errors.NoPermissionError:
            raise SinkRefused(
                f"the user cannot read and write {self._key}, which is needed to detect entries "
                "from other clients; permit the keys mpq-omitted:*"
            ) from None
        except errors.ResponseError as error:
            if "Invalid stream ID" not in str(error):
                raise

    def check(self, found: Offset | None, newest: Any, known: int, changed: bool) -> Offset | None:
        """Return the sink offset, or raise SinkRefused if another client may have moved it.

        The result is normally `found`. The exception is a stream that the queue wrote under a
        former UUID or name. Entries that another client has appended there are ignored, and the
        result is the offset of the forwarder's last write.

        Args:
            found: The offset of the stream's last id, or None if it has never had an entry.
            newest: The id and fields of the stream's newest remaining entry, or None.
            known: The sequence number of the last id at the forwarder's previous write or check.
            changed: Whether the stream's end may have changed since then.
        """
        exists = self._client.exists(self._key)
        entry = exists and self._client.xinfo_stream(self._key)["last-entry"]
        self._fields = entry[1] if entry else {}
        written = entry_offset(entry[1][b"id"]) if entry else None
        if written and found and written[0] == found[0] and written < found:
            if self._source.inherited:
                # This stream belongs to a former UUID or name of the queue, so the queue no longer
                # writes to it. The other client's entries therefore cannot take the IDs of the
                # queue's next items.
                return written
            raise SinkRefused(
                f"another writer has added {count(found[1] - written[1], 'item')} to "
                f"{self._stream} under the IDs that the queue's next items need. If you restored "
                "the added items from a copy of this stream, or an earlier version of mpqueue "
                f"wrote them, run DEL {self._key}. Otherwise, do the following. {self._recovery}"
            )
        self.unverified = []
        if written != found:
            if changed and newest:
                self._compare(*newest)
            reason = f"because {self._key} is missing or does not match the stream"
            if found and self._is_unconfirmed(found[1], known):
                raise SinkRefused(
                    f"cannot tell whether item {found[1]} was stored in {self._stream} or another "
                    f"writer has added an entry under its ID, {reason}. {self._recovery}"
                )
            self.unverified.append(f"whether another client added entries, {reason}")
        return found

    def contradicts(self, record: Record) -> bool:
        """Return whether the forwarder's last write ended with another item at `record.offset`.

        A queue that was rolled back to a snapshot can reuse an offset. The enqueue times tell the
        two items apart.
        """
        if not (when := self._fields.get(b"time")):  # Earlier versions did not record the time.
            return False
        same_offset = entry_offset(self._fields[b"id"]) == record.offset
        return same_offset and abs(float(when) - record.enqueued_at) > 1e-5

    def _is_unconfirmed(self, seq: int, known: int) -> bool:
        """Return whether the item `seq` was sent, but has not yet been confirmed as stored.

        The items up to the sequence number `known` count as confirmed. The result is always False
        for a stream that the queue wrote under a former UUID or name.
        """
        source = self._source
        confirmed = max(known, source.confirmed[1] if source.confirmed else 0)
        return not source.inherited and seq > confirmed and bool(source.sent(seq - 1, seq))

    def _compare(self, entry_id: bytes, fields: dict[bytes, bytes]) -> None:
        offset = entry_offset(entry_id)
        if not offset or not self._source.sent(offset[1] - 1, offset[1]):
            return  # The ledger shows that this queue did not send the entry.
        if self._source.read_body(offset) not in (None, fields.get(b"d")):
            raise SinkRefused(
                f"another writer has added the entry {entry_id.decode()} to {self._stream}, under "
                f"the ID that item {offset[1]} needs. {self._recovery}"
            )
