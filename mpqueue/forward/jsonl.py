"""The JSON line format of the file and exec sinks, which `mpqueue put --jsonl` can read."""

import json
import re

from mpqueue._model.offset import Offset
from mpqueue._util.json_bytes import text_or_base64
from mpqueue.forward.record import Record


def line(queue: str, record: Record, decrypted_from: str) -> bytes:
    """Return a record as a newline-terminated JSON object.

    `queue` is the UUID to use in the record's id. `decrypted_from` is the queue's codec if the
    record was decrypted, or else "". If it is set, the line has it in a `codec` field, as in an
    export. That field keeps `mpqueue put` and `mpqueue import` from accidentally storing the record
    in an unencrypted queue.
    """
    (epoch, seq), body, headers, enqueued_at = record
    value = {
        "id": f"{queue}:{epoch}:{seq}",
        "enqueued_at": enqueued_at,
        "headers": dict(headers),
        **text_or_base64("body", body),
    }
    if decrypted_from:
        value["codec"] = decrypted_from
    return json.dumps(value, ensure_ascii=False).encode("utf-8", "surrogatepass") + b"\n"


def queue_in(text: bytes) -> str:
    """Return the UUID in the id of the JSON line that starts with `text`, or "" if it has none."""
    found = re.match(rb'\{"id": "([0-9a-f]{32}):\d+:\d+"', text)
    return found[1].decode() if found else ""


def offset_in(queue: str, text: bytes) -> Offset | None:
    """Return the (epoch, seq) in the id of the JSON line `text`.

    Return None if the line is incomplete, or if its id does not have the UUID `queue`.
    """
    if not text.startswith(f'{{"id": "{queue}:'.encode()):
        return None
    try:
        _, epoch, seq = json.loads(text)["id"].split(":")
        return int(epoch), int(seq)
    except ValueError:
        return None
