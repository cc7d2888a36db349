"""The peer process of the model test, which executes one JSON command per line of stdin.

The streaming commands report each operation as soon as it completes, so SIGKILL leaves at most one
put, delivery or ack unreported.
"""

import json
import os
import sys
from typing import Any

import mpqueue


def body_of(stream: int, number: int, size: int) -> bytes:
    """Return the body of item `number` in a stream."""
    return (b"%d.%d:" % (stream, number)).ljust(size, b".")


class Peer:
    """A queue handle with an optional consumer and its in-flight items."""

    def __init__(self, path: str) -> None:
        self.queue = mpqueue.Queue(path, create=False)
        self.consumer: mpqueue.Consumer | None = None
        self.in_flight: dict[int, mpqueue.Item] = {}

    def send(self, *message: object) -> None:
        """Write one JSON line to the parent in a single system call."""
        os.write(1, json.dumps(message).encode() + b"\n")

    def put(self, bodies: list[str]) -> None:
        seqs = self.queue.put_many([body.encode() for body in bodies], timeout=0)
        self.send("ok", seqs.start)

    def take_role(self) -> None:
        self.consumer = self.queue.consumer()
        self.send("ok")

    def reserve(self, number: int) -> None:
        assert self.consumer is not None
        items = self.consumer.reserve_many(number, timeout=0)
        self.in_flight.update((item.seq, item) for item in items)
        self.send("ok", [(item.seq, item.body.decode(), item.attempts) for item in items])

    def ack(self, seqs: list[int]) -> None:
        assert self.consumer is not None
        self.consumer.ack_many([self.in_flight.pop(seq) for seq in seqs])
        self.send("ok")

    def stream_put(self, stream: int, sizes: list[int]) -> None:
        """Put batches with the given body sizes until the queue rejects one."""
        number = 0
        try:
            while True:
                bodies = [body_of(stream, number + i, size) for i, size in enumerate(sizes)]
                self.send("a", self.queue.put_many(bodies, timeout=0).start)
                number += len(sizes)
        except (mpqueue.Full, mpqueue.Sealed, mpqueue.TooLarge) as error:
            self.send("end", type(error).__name__)

    def stream_take(self) -> None:
        """Reserve and ack items one at a time until none is ready."""
        assert self.consumer is not None
        while (item := self.consumer.reserve(timeout=0)) is not None:
            self.send("d", item.seq, item.body.decode(), item.attempts)
            item.ack()
            self.send("k", item.seq)
        self.send("end", "")

    def run(self) -> None:
        """Execute commands until stdin is closed."""
        self.send("ok")
        for line in sys.stdin:
            name, arguments = json.loads(line)
            method: Any = getattr(self, name)
            try:
                method(*arguments)
            except mpqueue.MpqueueError as error:
                self.send("error", type(error).__name__, getattr(error, "reason", ""))
        self.queue.close()


if __name__ == "__main__":
    Peer(sys.argv[1]).run()
