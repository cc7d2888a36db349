"""Check that mpqueue.reader and the C core agree on torn, lost and intact items after a power cut.

Hypothesis generates puts, acks, checkpoints and power cuts. A power cut is simulated by copying the
open queue and invalidating its control file. The final copy also gets unwritten sectors and other
corruption. The reader's results before and after recovery must match those of the core, and the
queue must drain completely.
"""

import shutil
import struct
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import size
from mpqueue._core import semaphore
from mpqueue._model import layout
from mpqueue.reader import inspect, verify
from mpqueue.reader.files import xxh64

sys.path.insert(0, str(Path(__file__).parent))
from test_reader_corruption import Fault, corrupt

SMALL = {"segment_size": 64 * 1024, "max_members": 2}


class Operation(NamedTuple):
    """One queue operation. `size` scales the number of items or bytes."""

    kind: str
    size: int


OPERATIONS = st.builds(
    Operation,
    kind=st.sampled_from(
        ("put", "put", "put", "batch", "batch", "take", "ack", "ack last", "write", "flush", "cut")
    ),
    size=st.integers(0, 20),
)
FAULTS = st.builds(
    Fault,
    kind=st.sampled_from(
        ("sector", "sector", "page", "page", "end", "flip", "zero", "copy", "truncate", "remove")
    ),
    segment=st.integers(0, 5),
    place=st.integers(0, 65_535),
    other=st.integers(0, 65_535),
    length=st.integers(1, 6_000),
)
CONTROLS = ("gone", "older", "copied")


def simulate_power_cut(path: Path, to: Path, control: str) -> None:
    """Copy the queue as a power cut would leave it if every write had reached the disk."""
    shutil.copytree(path, to)
    file = to / "control"
    if control == "gone":
        file.unlink()
    elif control == "older":
        data = bytearray(file.read_bytes())
        at, end = layout.CONTROL.offset("boot_id"), layout.CONTROL.offset("identity_hash")
        data[at : at + 8] = b"00000000"
        struct.pack_into("<Q", data, end, xxh64(bytes(data[:end]), 0))
        file.write_bytes(data)


def run_operations(
    directory: Path, operations: list[Operation], durability: str, control: str
) -> Path:
    """Run the operations and return the copy made by the final power cut."""
    pending = list(operations)
    number = 0
    path = directory / "0"
    while True:
        with (
            mpqueue.Queue(path, durability=durability, **SMALL) as queue,
            queue.consumer() as consumer,
        ):
            held: list[mpqueue.Item] = []
            while pending:
                operation = pending.pop(0)
                if operation.kind == "put":
                    queue.put(bytes([operation.size]) * (operation.size * 1_600))
                elif operation.kind == "batch":
                    queue.put_many([b"b" * 200 * operation.size] * (1 + operation.size % 7))
                elif operation.kind == "take":
                    held += consumer.reserve_many(1 + operation.size, timeout=0)
                elif operation.kind.startswith("ack"):
                    for _ in range(min(len(held), 1 + operation.size // 4)):
                        held.pop(-1 if operation.kind == "ack last" else 0).ack()
                elif operation.kind == "write":
                    consumer.checkpoint()
                elif operation.kind == "flush":
                    queue.checkpoint()
                else:
                    break
            number += 1
            after = directory / str(number)
            simulate_power_cut(path, after, control)
            for item in held:
                item.nack()
        shutil.rmtree(path)
        path = after
        if not pending:
            return path


def apply_fault(path: Path, fault: Fault, headers: bool) -> None:
    """Zero a range as if it had never been written, or apply another kind of corruption.

    If `headers` is false, the segment headers are preserved. A power cut cannot lose them, because
    they are durable before the segment is linked.
    """
    segments = sorted(file for file in path.iterdir() if file.name.startswith("segment-"))
    if not segments:
        return
    unit = {"sector": 512, "page": 4096, "end": 512}.get(fault.kind)
    if unit is None:
        heads = {file: file.read_bytes()[: layout.SEGMENT_FIRST] for file in segments}
        corrupt(path, fault)
        for file, head in heads.items() if not headers else ():
            body = file.read_bytes()[layout.SEGMENT_FIRST :] if file.exists() else b""
            file.write_bytes(head + body)
        return
    victim = segments[fault.segment % len(segments)]
    data = bytearray(victim.read_bytes())
    first = fault.place * len(data) // 65_536 // unit * unit
    first = first if headers else max(first, layout.SEGMENT_FIRST)
    last = (
        len(data) if fault.kind == "end" else min(len(data), first + unit * (1 + fault.other % 3))
    )
    data[first:last] = bytes(max(0, last - first))
    victim.write_bytes(data)


def check(
    directory: Path,
    operations: list[Operation],
    faults: list[Fault],
    durability: str,
    how: str,
    cursor: bool = True,
) -> None:
    path = run_operations(directory, operations, durability, how)
    if not cursor:
        (path / "cursor").unlink()
    # Only the roll record of an epoch's first segment identifies skipped sequence numbers.
    headers = not any(operation.kind == "cut" for operation in operations)
    for fault in faults:
        apply_fault(path, fault, headers)
    before = verify(path)
    with inspect(path) as view:
        expected = [(record.seq, record.body) for record in view.items()]
        known = view.counters if cursor else {"lost_items": 0, "torn_items": 0}
        lost_before, torn_before = (known[f"{kind}_items"] for kind in ("lost", "torn"))
    with mpqueue.Queue(path, create=False) as queue:
        stats = queue.stats()
        lost_at_open = stats.lost_items - lost_before
        opened = verify(path).counts
        assert opened.torn == 0
        assert opened.depth == stats.depth
        assert stats.torn_items - torn_before == before.counts.torn
        assert opened.corrupt + opened.lost + lost_at_open == (
            before.counts.corrupt + before.counts.lost
        )
        found = []
        with queue.consumer(on_loss=lambda _: None) as consumer:
            while (item := consumer.reserve(0)) is not None:
                found.append((item.seq, bytes(item.body)))
                item.ack()
        assert found == expected
        assert before.counts.ready == len(expected)
        stats = queue.stats()
        assert stats.depth == 0
        assert stats.lost_items - lost_before == before.counts.corrupt + before.counts.lost
        assert stats.torn_items - torn_before == before.counts.torn
        after = verify(path)
        assert (after.counts.depth, after.counts.torn) == (0, 0)
        # A truncated file is still reported, but no error may refer to an item.
        assert not [f for f in after.findings if f.severity == "error" and f.seq >= 0]


@pytest.mark.exhaustive
@settings(
    max_examples=size(50, full=100),
    print_blob=True,
    deadline=None,
    phases=(Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink),
    suppress_health_check=[HealthCheck.too_slow],
)
@given(
    operations=st.lists(OPERATIONS, min_size=1, max_size=30),
    faults=st.lists(FAULTS, max_size=4),
    durability=st.sampled_from(("none", "none", "interval", "group")),
    control=st.sampled_from(CONTROLS),
    cursor=st.sampled_from((True, True, False)),
)
@example(  # The cursor is missing, and the end of a segment with one large item is zeroed.
    operations=[
        Operation("put", 20),
        Operation("put", 20),
        Operation("put", 1),
        Operation("batch", 1),
    ],
    faults=[Fault("zero", 0, 65_535 * 3 // 4, 0, 6_000)],
    durability="none",
    control="older",
    cursor=False,
)
@example(  # The cursor and control files are missing, and the segment is all zeros.
    operations=[Operation("put", 0)],
    faults=[Fault("sector", 0, 0, 0, 1), Fault("end", 0, 0, 0, 1)],
    durability="none",
    control="gone",
    cursor=False,
)
@example(  # An epoch's first item is gone. Skipped sequence numbers must not count as lost.
    operations=[Operation("put", 1), Operation("cut", 0), Operation("put", 1), Operation("put", 1)],
    faults=[Fault("sector", 1, 4096, 0, 1)],
    durability="none",
    control="gone",
    cursor=True,
)
def test_reader_and_core_agree_after_a_power_cut(
    operations: list[Operation], faults: list[Fault], durability: str, control: str, cursor: bool
) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        try:
            check(directory, operations, faults, durability, control, cursor)
        finally:
            for path in directory.iterdir():
                with inspect(path) as view:
                    semaphore.unlink(f"/mpq-{view.meta.uuid}")
