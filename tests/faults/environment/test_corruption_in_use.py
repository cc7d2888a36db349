"""Calls raise mpqueue exceptions when the files of an open queue are removed or overwritten.

A child process reserves items, tampers with the files, and reports the outcome of each call.
"""

from pathlib import Path

import pytest

import mpqueue
from rig import run

PRELUDE = """
def outcome(action):
    try:
        action()
    except Exception as error:
        assert isinstance(error, mpqueue.MpqueueError), repr(error)
        return type(error).__name__
    return "ok"

"""


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["group", "sync"])
@pytest.mark.parametrize("removed", ["control", "meta", "directory"])
def test_durable_calls_detect_removed_files(tmp_path: Path, durability: str, removed: str) -> None:
    reported = run(
        PRELUDE
        + """
import shutil
q = mpqueue.Queue(args[0], segment_size=65536, durability=args[1].decode())
for n in range(5):
    q.put(b"%d" % n)
c = q.consumer()
item = c.reserve(0)
if args[2] == b"directory":
    shutil.rmtree(args[0])
else:
    os.unlink(os.path.join(args[0], args[2]))
send(outcome(lambda: q.put(b"x")), outcome(lambda: item.ack(durable=True)),
    outcome(q.flush), outcome(q.close))
""",
        tmp_path / "spool",
        durability,
        removed,
    )
    assert reported == ["QueueRemoved QueueRemoved QueueRemoved ok"]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_every_call_terminates_when_the_control_file_is_overwritten(
    tmp_path: Path, seed: int
) -> None:
    """For example, reserve(0) must not iterate up to a corrupt segment generation number."""
    reported = run(
        PRELUDE
        + """
import random
random.seed(int(args[1]))
q = mpqueue.Queue(args[0], segment_size=65536)
for n in range(20):
    q.put(bytes([n]) * 9000)
c = q.consumer()
items = [c.reserve(0) for _ in range(5)]
with open(os.path.join(args[0], b"control"), "r+b") as file:
    file.write(random.randbytes(os.path.getsize(file.name)))
calls = {
    "put": lambda: q.put(bytes(9000), timeout=1),
    "ack": items[0].ack,
    "durable": lambda: items[1].ack(durable=True),
    "reserve": lambda: c.reserve(0),
    "peek": c.peek,
    "drain": lambda: list(c.drain(ack="on_read")),
    "len": lambda: len(q),
    "stats": q.stats,
    "checkpoint": c.checkpoint,
    "flush": q.flush,
    "release": c.close,
    "close": q.close,
}
for name, call in calls.items():
    send(name, outcome(call))
""",
        tmp_path / "spool",
        str(seed),
    )
    outcomes = dict(line.split() for line in reported)
    assert len(outcomes) == 12
    assert outcomes["put"] != "ok" and outcomes["durable"] != "ok"


def test_an_item_that_is_corrupted_before_its_retry_is_quarantined(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "spool") as q, q.consumer() as consumer:
        q.put(b"the original body")
        consumer.reserve().nack()
        [segment] = [
            path
            for path in (tmp_path / "spool").rglob("*")
            if path.is_file() and b"the original" in path.read_bytes()
        ]
        with segment.open("r+b") as file:
            file.seek(segment.read_bytes().index(b"original"))
            file.write(b"modified")
        with pytest.raises(mpqueue.Corrupt):
            consumer.reserve(0)
    [saved] = (tmp_path / "spool" / "corrupt").iterdir()
    assert b"the modified body" in saved.read_bytes()
