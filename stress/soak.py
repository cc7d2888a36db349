"""Pass many items through one queue and check for resource leaks.

Usage: python stress/soak.py [ITEMS]      default 10,000,000

One producer and one consumer run for the entire test while leaks.py monitors them and the queue
directory. The consumer checks that each item arrives exactly once and in order.
"""

import os
import shutil
import signal
import struct
import sys
import tempfile
import time
from pathlib import Path

import mpqueue
from leaks import LeakMonitor, sample, sample_queue

BACKLOG = 20_000  # The producer pauses above this depth, so that a backlog cannot look like a leak.
BATCH = 1_000
ITEMS = 10_000_000
NUMBER = struct.Struct("<Q")


def _produce(path: Path, items: int) -> None:
    with mpqueue.Queue(path, create=False) as q:
        for first in range(0, items, BATCH):
            last = min(first + BATCH, items)
            while len(q) > BACKLOG:
                time.sleep(0.001)
            q.put_many([NUMBER.pack(n) + bytes(n % 100) for n in range(first, last)])
        q.seal()


def _consume(path: Path, items: int) -> None:
    expected = 0
    with mpqueue.Queue(path, create=False) as q, q.consumer() as consumer:
        try:
            while True:
                got = consumer.reserve_many(BATCH, timeout=60.0)
                for item in got:
                    (n,) = NUMBER.unpack_from(item.body)
                    if n != expected or len(item.body) != 8 + n % 100:
                        raise RuntimeError(f"item {n} instead of {expected}")
                    expected += 1
                consumer.ack_many(got)
        except mpqueue.Sealed:
            pass
    if expected != items:
        raise RuntimeError(f"{expected} items instead of {items}")


def _start(name: str, path: Path, items: int) -> int:
    pid = os.fork()
    if pid:
        return pid
    status = 0
    try:
        (_produce if name == "producer" else _consume)(path, items)
    except BaseException as error:
        print(f"soak: {name}: {error!r}", file=sys.stderr)
        status = 1
    os._exit(status)


def main(items: int) -> int:
    """Run the test and return 0 if all items arrived and no resource leaked."""
    directory = Path(tempfile.mkdtemp(prefix="mpqueue-soak-"))
    path = directory / "queue"
    started_at = time.monotonic()
    mpqueue.Queue(path, segment_size=1 << 20, durability="interval").close()
    running = {_start(name, path, items): LeakMonitor(name) for name in ("producer", "consumer")}
    monitors = [*running.values(), LeakMonitor("queue")]
    failed = False
    while running:
        for pid, monitor in running.items():
            monitor.add(sample(pid, path))
        monitors[-1].add(sample_queue(path))
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid:
            failed |= status != 0
            del running[pid]
            for other in running if failed else ():  # The other process would block forever.
                os.kill(other, signal.SIGKILL)
        time.sleep(0.01)
    errors = [text for sampled in monitors for text in sampled.errors()]
    print("\n".join(f"  {sampled}" for sampled in monitors))
    for text in errors:
        print(f"  VIOLATION: {text}")
    mpqueue.destroy(path)
    shutil.rmtree(directory)
    failed = failed or bool(errors)
    seconds = time.monotonic() - started_at
    if failed:
        print(f"replay: python stress/soak.py {items}")
    if items < ITEMS:
        print(f"a short run: {items} items, a full check has {ITEMS}")
    print(f"soak: {items} items in {seconds:.0f} s, {'FAILED' if failed else '0 violations'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else ITEMS))
