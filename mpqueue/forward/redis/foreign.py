"""Detect the entries that another client has added to a queue's stream.

An entry that is added with `XADD KEY *` receives the id of the queue's next item, so that item
appears to be stored. Each write therefore records its last id in a second key. If that key cannot
show who wrote the stream's newest entry, the entry is compared with the item.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from redis import exceptions as errors

from mpqueue._model.offset import Offset
from mpqueue._util.plural import count
from mpqueue.forward.record import Source
from mpqueue.forward.redis import scripts
from mpqueue.forward.sink import SinkRefused

_RECOVERY = (
    "Make that writer use another stream. To resend the acked items, RENAME this stream and run "
    "the forwarder again. If the server has lost none, you can instead forward under another "
    "--name with --acked skip"
)


def entry_offset(entry_id: bytes) -> Offset | None:
    """Return the offset of the record that is stored under an entry id."""
    epoch, _, number = entry_id.partition(b"-")
    return (int(epoch), int(number) - 1) if int(number) else None


class LastWrite:
    """The key that records the last id that the forwarder wrote to a stream."""

    def __init__(self, client: Any, stream: str, source: Source, maintained: bool) -> None:
        self._client, self._stream, self._source = client, stream, source
        self._key = f"mpq-omitted:{{{stream}}}:last"
        self.maintained = maintained
        """Whether every write has updated the key since a check found it to be current. A user
        without permission does not update it, and neither does an earlier version of mpqueue."""
        self.unverified: list[str] = []
        self.script_keys = [stream.encode(), self._key.encode()]
        try:
            client.register_script(scripts.PROBE)(keys=self.script_keys[::-1])
        except errors.NoPermissionError:
            self.script_keys.pop()
        except errors.ResponseError as error:
            if "Invalid stream ID" not in str(error):
                raise

    def check(self, found: Offset | None, newest: Any, changed: bool) -> Offset | None:
        """Return the sink offset, or raise SinkRefused if another client has moved it.

        `found` is the offset of the stream's last id, and `newest` is its newest remaining entry.
        `changed` is whether either can differ from what the forwarder last wrote or checked.
        """
        entry = None
        with suppress(errors.NoPermissionError):
            if self._client.exists(self._key):
                entry = self._client.xinfo_stream(self._key)["last-entry"]
        written = entry_offset(entry[1][b"id"]) if entry else None
        if self.maintained and written and found and written[0] == found[0] and written < found:
            if self._source.inherited:
                return written  # The queue's next items go to another stream.
            raise SinkRefused(
                f"another writer has added {count(found[1] - written[1], 'item')} to "
                f"{self._stream} under the IDs that the queue's next items need. {_RECOVERY}. If "
                f"you restored those entries from a copy of this stream, run DEL {self._key} "
                "instead"
            )
        self.unverified = []
        if written != found:
            if changed and newest:
                self._compare(*newest)
            self.unverified.append(
                f"whether another client added entries, because {self._key} is missing, outdated "
                "or not permitted"
            )
        outdated = written and found and written < found
        self.maintained = len(self.script_keys) > 1 and not outdated
        return found

    def reset(self) -> None:
        """Note that the stream does not exist, so that no earlier write matters."""
        self.maintained = len(self.script_keys) > 1

    def _compare(self, entry_id: bytes, fields: dict[bytes, bytes]) -> None:
        offset = entry_offset(entry_id)
        if not offset or not self._source.sent(offset[1] - 1, offset[1]):
            return  # The ledger shows that this queue did not send the entry.
        if self._source.read_body(offset) not in (None, fields.get(b"d")):
            raise SinkRefused(
                f"another writer has added the entry {entry_id.decode()} to {self._stream}, under "
                f"the ID that item {offset[1]} needs. {_RECOVERY}"
            )
