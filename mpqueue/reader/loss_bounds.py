"""Derive lower bounds on the accepted data from a control file that is no longer current.

A scan uses the bounds to detect missing items. If the file dates from this boot (the directory was
copied, or one record is corrupt), no power failure occurred and every claim counts. If it dates
from an earlier boot, only items covered by a completed flush count.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from mpqueue._model import layout
from mpqueue.reader.control import Control, boot_id
from mpqueue.reader.files import Meta, xxh64


class LossBounds(NamedTuple):
    """Lower bounds on the data that the queue must contain.

    Attributes:
        position: Data before this position cannot have been lost to a power failure.
        accepted: The lifetime total of accepted items.
        settled: The lifetime total of settled items, or -1 if unknown.
    """

    position: int
    accepted: int
    settled: int


def read_loss_bounds(control: Control | None, meta: Meta) -> LossBounds:
    """Compute the bounds from the valid records of a control file of the same queue and epoch."""
    if control is None or not _same_queue_and_epoch(control, meta):
        return LossBounds(0, 0, -1)
    values = control.values
    this_boot = values["boot_id"].rstrip(b"\0").decode("ascii", "replace") == boot_id()
    position = accepted = 0
    settled = -1
    base = layout.CONTROL.offset("tail")
    for at in (base, base + layout.TAIL.size):
        half = control.raw[at : at + layout.TAIL.size]
        *words, check = struct.unpack(f"<{layout.TAIL.size // 8}Q", half)
        if check != layout.record_check(words):
            continue
        tail = layout.TAIL.unpack(half)
        items = tail["items"] if this_boot else min(tail["items"], values["durable_items"])
        accepted = max(accepted, items)
        if this_boot:
            position = max(position, tail["position"])
    base = layout.CONTROL.offset("consumer_record")
    for at in (base, base + layout.CONSUMER_RECORD.size):
        half = control.raw[at : at + layout.CONSUMER_RECORD.size]
        *words, check = struct.unpack(f"<{layout.CONSUMER_RECORD.size // 8}Q", half)
        if check == layout.record_check(words):
            settled = max(settled, layout.CONSUMER_RECORD.unpack(half)["totals"][0])
    return LossBounds(position, accepted, settled)


def _same_queue_and_epoch(control: Control, meta: Meta) -> bool:
    values = control.values
    identity = control.raw[: layout.CONTROL.offset("identity_hash")]
    return bool(
        values["magic"] == layout.CONTROL_MAGIC
        and values["version"] == layout.FORMAT_VERSION
        and values["identity_hash"] == xxh64(identity, 0)
        and values["uuid"] == bytes.fromhex(meta.files_uuid)
        and values["epoch"] == meta.epoch
    )
