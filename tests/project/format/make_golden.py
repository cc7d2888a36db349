"""Generate the golden images of the current on-disk format.

Usage: python tests/project/format/make_golden.py [NAME ...]

Each image is a small queue directory, stored as vN/NAME.tar.xz with its expected contents in
vN/NAME.json. Never regenerate an existing image, because later versions must be able to read it.
Run this script only to add a named image or to start a new format version.
"""

import base64
import io
import json
import lzma
import os
import shutil
import signal
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mpqueue
from mpqueue import codecs
from mpqueue._model import layout
from mpqueue.reader import inspect, verify

HERE = Path(__file__).resolve().parent
YEAR = 365 * 86400
SMALL: dict[str, Any] = {"segment_size": 64 * 1024, "max_members": 4}


def plain(path: Path) -> None:
    """Create a queue with headers, an empty body, a batch, out-of-order acks and redeliveries."""
    with mpqueue.Queue(path, **SMALL) as queue:
        for number in range(20):
            queue.put(b"item %d" % number)
        queue.put(b"with headers", headers={"kind": "mail", "n": "1"})
        queue.put(b"")
        queue.put_many([b"batch %d" % number for number in range(5)])
        with queue.consumer() as consumer:
            items = consumer.reserve_many(12)
            items[3].nack()
            consumer.ack_many([items[index] for index in (0, 1, 5, 7, 8)])
            again = consumer.reserve(0)
            assert again is not None
            again.nack()


def rolled(path: Path) -> None:
    """Create a queue with several segments, some of them reclaimed, and an oversized item."""
    with mpqueue.Queue(path, **SMALL) as queue:
        for number in range(40):
            queue.put(bytes([number]) * 9000)
        queue.put(b"big" * 50000)
        for number in range(10):
            queue.put(bytes([number]) * 9000)
        with queue.consumer() as consumer:
            for _ in range(30):
                consumer.take(0)
            consumer.checkpoint()


def gaps(path: Path) -> None:
    """Create a queue with a gap by killing a producer during a put."""
    options = {**SMALL, "durability": "none"}
    body = b"never seen whole " * 1500
    for _ in range(1000):
        with mpqueue.Queue(path, **options) as queue:
            queue.put(b"first")
            reading, writing = os.pipe()
            child = os.fork()
            if child == 0:
                queue.put(body)
                os.write(writing, b"!")
                for _ in range(8):
                    queue.put(body)
                signal.pause()
            os.read(reading, 1)
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            os.close(reading)
            os.close(writing)
            queue.put(b"last")
        if verify(path).counts.gaps:
            return
        mpqueue.destroy(path)
    raise SystemExit("could not kill a producer during a put in 1000 attempts")


def sealed(path: Path) -> None:
    """Create a sealed queue that still contains items."""
    with mpqueue.Queue(path, **SMALL) as queue:
        queue.put_many([b"a", b"b", b"c"])
        queue.seal()


def corrupt(path: Path) -> None:
    """Create a queue in which one body has a flipped bit."""
    plain(path)
    with inspect(path) as view:
        record = list(view.items())[4]
    with (path / layout.segment_name(record.generation)).open("r+b") as file:
        file.seek(record.offset + layout.FRAME_HEADER + 2)
        byte = file.read(1)[0]
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 4]))


KEYS = {1: bytes(range(32)), 2: bytes(range(32, 64))}


def encrypted(path: Path) -> None:
    """Create a queue whose items use two different encryption keys."""
    for current in KEYS:
        codec = codecs.Aes("json", keys=KEYS, current=current)
        with mpqueue.Queue(path, codec=codec, **SMALL) as queue:
            queue.put({"key": current}, headers={"kind": "plain"})


def keyed(path: Path) -> None:
    """Create a queue with deduplication keys for reclaimed, acked and pending items."""
    with mpqueue.Queue(path, **SMALL, key_window=16, keep_segments=0) as queue:
        for number in range(30):
            queue.put(bytes([number]) * 9000, key=f"key {number}")
        with queue.consumer() as consumer:
            for _ in range(25):
                consumer.take(0)
            consumer.checkpoint()
        queue.put(b"with both", key="last", headers={"kind": "mail"})


def dead_letters(path: Path) -> None:
    """Create a queue with a dead letter and a redriven item that keeps its original id."""
    with mpqueue.Queue(path, **SMALL, max_attempts=2) as queue:
        queue.put_many([b"bad", b"worse", b"good"])
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter("rejected")
            for _ in range(2):
                consumer.reserve().nack(reason="no luck")
            consumer.reserve().nack()
        queue.dead.redrive(lambda letter: letter.body == b"bad")


def restored(path: Path) -> None:
    """Create a restored backup with an original item, a new item and an imported item."""
    original = path.with_name("original")
    with mpqueue.Queue(original, **SMALL, key_window=16) as queue:
        queue.put(b"acked")
        queue.get()
        queue.task_done()
        queue.put(b"of the original", key="one")
        mpqueue.backup(original, path)
    past = (bytes(range(32)), 1_700_000_000_000_000_000, 0, 2, b"")
    with mpqueue.Queue(path) as queue:
        queue.put(b"its own")
        queue._claim(b"imported", {"a": "b"}, 0, "two", None, past)
    mpqueue.destroy(original)


def delayed(path: Path) -> None:
    """Create a queue with a delayed put and a delayed nack, both due after one millisecond."""
    with mpqueue.Queue(path, **SMALL) as queue:
        queue.put(b"first", delay=0.001, headers={"a": "b"})
        queue.put_many([b"second", b"third"])
        with queue.consumer() as consumer:
            consumer.reserve().nack(0.001)


def held(path: Path) -> None:
    """Create a queue with held items in detached segments, and with resolved marks.

    The held items are a retry whose delay has passed, an item that was in flight for long, a
    delayed put and a delayed retry. The last two are due in about 25 years.
    """
    with mpqueue.Queue(path, **SMALL, keep_segments=0) as queue, queue.consumer() as consumer:

        def fill(segments: int) -> None:
            for _ in range(segments):
                queue.put(bytes(40_000))
                consumer.reserve().ack()

        queue.put_many([b"retried", b"slow", b"settled late", b"retried later"])
        retried, _slow, late, later = consumer.reserve_many(4)
        later.nack(25 * YEAR)
        fill(4)
        queue.put(b"delayed", delay=25 * YEAR)
        fill(4)
        late.ack()
        queue.put(b"in the window")
        retried.nack(0.001)


def retried(path: Path) -> None:
    """Create a queue with an item that was tried before and after it moved to the tail."""
    with mpqueue.Queue(path, **SMALL) as queue, queue.consumer() as consumer:
        queue.put(b"delayed", delay=25 * YEAR)
        queue.put(b"tried four times")
        consumer.reserve().nack(0)
        consumer.requeue(consumer.reserve())
        for _ in range(2):
            consumer.reserve().nack(0)


CASES: dict[str, Callable[[Path], None]] = {
    "plain": plain,
    "rolled": rolled,
    "gaps": gaps,
    "sealed": sealed,
    "corrupt": corrupt,
    "encrypted": encrypted,
    "keyed": keyed,
    "dead_letters": dead_letters,
    "delayed": delayed,
    "restored": restored,
    "retried": retried,
    "held": held,
}


def describe(path: Path) -> dict[str, Any]:
    """Return the contents of a queue according to mpqueue.reader."""
    report = verify(path)
    with inspect(path) as view:
        return {
            "items": [
                {
                    "seq": record.seq,
                    "id": record.id,
                    "headers": record.headers,
                    "attempts": record.attempts,
                    "due_at": record.due_at,
                    "length": len(record.body),
                    "body_start": base64.b64encode(record.body[:40]).decode(),
                }
                for record in view.items()
            ],
            "corrupt": report.counts.corrupt,
            "gaps": report.counts.gaps,
            "sealed": view.meta.sealed,
            "window_items": view.meta.window_items,
        }


def pack(path: Path, target: Path) -> None:
    """Archive a queue directory, omitting absolute paths, timestamps and owners."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for file in sorted(path.rglob("*")):
            if file.is_file():
                info = tarfile.TarInfo(str(file.relative_to(path)))
                info.size = file.stat().st_size
                info.mode = 0o600
                tar.addfile(info, io.BytesIO(file.read_bytes()))
    target.write_bytes(lzma.compress(data.getvalue(), preset=9 | lzma.PRESET_EXTREME))


def main() -> None:
    """Generate the images named on the command line, or all images by default."""
    folder = HERE / f"v{layout.FORMAT_VERSION}"
    folder.mkdir(exist_ok=True)
    for name in sys.argv[1:] or CASES:
        with tempfile.TemporaryDirectory() as temporary:
            path = Path(temporary) / "queue"
            CASES[name](path)
            # Describe a copy, because an unpacked image cannot use its control file either.
            expected = describe(shutil.copytree(path, path.with_name("copy")))
            pack(path, folder / f"{name}.tar.xz")
            (folder / f"{name}.json").write_text(json.dumps(expected, indent=1) + "\n")
            mpqueue.destroy(path)
        print(name, (folder / f"{name}.tar.xz").stat().st_size, "bytes")


if __name__ == "__main__":
    main()
