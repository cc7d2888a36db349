"""Determine how much data a queue must contain, using a control file that is no longer current.

A scan that finds less data reports the difference as missing. There are two cases:

- The control file dates from this boot, and is unusable only because the directory was copied or
  one record is corrupt. No power cut has occurred, so every unresolved item must exist, even if it
  was not flushed.
- The control file dates from an earlier boot. A power cut may have destroyed unflushed items, so
  only the flushed items must exist.
"""

from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._model import layout
from mpqueue.reader.control import Control, is_same_boot, record_is_valid
from mpqueue.reader.files import Meta, xxh64


class LossBounds(NamedTuple):
    """Lower bounds on the data that the queue must contain.

    Attributes:
        position: Data before this position cannot have been lost to a power cut.
        accepted: The lifetime total of accepted items.
        resolved: The lifetime total of resolved items, or -1 if unknown.
        tail: The tail position that the control file records, or -1 if unknown.
        seqs: The sequence numbers from the window start to the last accepted item.
        skipped: The sequence numbers that the last rebuild skipped.
    """

    position: int
    accepted: int
    resolved: int
    tail: int = -1
    seqs: range = range(0)
    skipped: range = range(0)

    def items_from(self, seq: int, window: int) -> int:
        """Return a lower bound on the number of items with a sequence number of `seq` or higher.

        The result counts the numbers in `seqs` from `seq` on, with these adjustments:

        - The numbers in `skipped` do not count, because no item ever had them.
        - If more than `window` numbers (the size of the ack window) precede `skipped`, they count
          as only one item. A range that long may include numbers that an earlier rebuild of the
          control file skipped, so its real number of items is unknown.
        - The result is at most the number of unresolved items, `accepted - resolved`.

        mpq_loss_bounds_items_from() applies the same rules.
        """
        seq = max(seq, self.seqs.start)
        earlier = max(0, min(self.skipped.start, self.seqs.stop) - seq)
        current = max(0, self.seqs.stop - max(seq, self.skipped.stop))
        return min((1 if earlier > window else earlier) + current, self.accepted - self.resolved)


def read_loss_bounds(directory: Path, control: Control | None, meta: Meta) -> LossBounds:
    """Compute the `LossBounds` from the control file's valid tail and consumer records.

    If the file is missing, has an invalid header or belongs to another queue or epoch, return
    bounds that require no data.
    """
    if control is None or not _same_queue_and_epoch(control, meta):
        return LossBounds(0, 0, -1)
    values = layout.CONTROL.unpack(control.raw)
    this_boot = is_same_boot(values, directory / "meta")
    tails = _valid_copies(values["tail"], layout.TAIL)
    consumers = _valid_copies(values["consumer_record"], layout.CONSUMER_RECORD)
    accepted = max((tail["items"] for tail in tails), default=0)
    resolved = max((consumer["totals"][0] for consumer in consumers), default=-1)
    end = max((tail["position"] for tail in tails), default=-1)
    position = max(0, end)
    if not this_boot:
        position = min(position, values["durable_position"])
        accepted = min(accepted, values["durable_items"])
    seqs = range(
        max((consumer["window_start"] for consumer in consumers), default=0),
        max((tail["next_seq"] - max(0, tail["items"] - accepted) for tail in tails), default=0),
    )
    skipped = range(values["epoch_previous_seq"], values["epoch_first_seq"])
    return LossBounds(position, accepted, resolved, end, seqs, skipped)


def _valid_copies(data: bytes, record: layout.Layout) -> list[dict[str, Any]]:
    copies = data[: record.size], data[record.size :]
    return [record.unpack(copy) for copy in copies if record_is_valid(copy)]


def _same_queue_and_epoch(control: Control, meta: Meta) -> bool:
    values = control.values
    identity = control.raw[: layout.CONTROL.offset("identity_hash")]
    return bool(
        values["magic"] == layout.CONTROL_MAGIC
        and values["version"] == layout.FORMAT_VERSION
        and values["identity_hash"] == xxh64(identity, 0)
        and values["uuid"] == bytes.fromhex(meta.files_uuid)
        and values["epoch"] == meta.epoch
        and not meta.is_unopened_backup
    )
