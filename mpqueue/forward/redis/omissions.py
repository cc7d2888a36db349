"""Store a queue's omissions in Redis: the list of items that were lost or were never sent.

The list is stored as the only entry of a second stream. Any other data type would require the Redis
user to have permission for additional commands.
"""

from typing import Any

from mpqueue.forward.redis.info import NO_ID, last_id_of
from mpqueue.forward.redis.primary import FAILURES, sink_error

# The braces put the key in the same cluster slot as the queue's stream. The prefix is not "mpq:",
# so that readers that scan for mpq:* do not mistake this key for a stream of items.
_KEY = "mpq-omitted:{%s}"


def load(client: Any, stream: str) -> str:
    """Return the JSON list of omitted items that was saved for `stream`, or "" if there is none."""
    key = _KEY % stream
    try:
        entry = client.exists(key) and client.xinfo_stream(key)["last-entry"]
    except FAILURES as error:
        raise sink_error(error, reached=True, key=key) from None
    if not entry:
        return ""
    return str(entry[1].get(b"omitted", b"").decode(errors="replace") or entry[1])


def save(client: Any, stream: str, text: str) -> None:
    """Store `text`, the JSON list of the items that `stream` lacks, in place of the old list.

    The entry gets an explicit id, one higher than the previous entry's. If the request is delayed
    until another connection has saved a newer list, Redis rejects that id and keeps the newer list.
    """
    key = _KEY % stream
    try:
        last_id = last_id_of(client.xinfo_stream(key)) if client.exists(key) else NO_ID
        next_id = b"%d-0" % (int(last_id.partition(b"-")[0]) + 1)
        client.xadd(key, {"omitted": text}, next_id, maxlen=1, approximate=False)
    except FAILURES as error:
        raise sink_error(error, reached=True, key=key) from None
