"""The systems that the benchmarks compare: mpqueue, other queues, and plain file writes.

Each role (produce, consume or cycle) is a generator that yields once after its setup and once after
the measured loop, and then cleans up. The loops are written out for each system so that no adapter
call is included in the time. Item bodies are 100 bytes by default.
"""

import contextlib
import importlib
import multiprocessing
import os
import queue
from collections.abc import Iterator
from pathlib import Path
from typing import Any

BODY = bytes(range(100))
FRAME_BYTES = 160  # the 48-byte frame header plus BODY, rounded up to a multiple of 32


def load(name: str) -> Any:
    """Import a module on demand, because the compared packages are optional and often untyped."""
    return importlib.import_module(name)


class System:
    """A system under test. Subclasses implement the roles that they support."""

    name = ""
    note = ""
    package: str | None = None  # the optional package that this system requires
    step = 1  # the batch size; item counts are a multiple of it

    def prepare(self, directory: Path) -> None:
        """Create shared resources in the parent, before the workers are forked."""
        self.directory = directory

    def finish(self, directory: Path) -> None:
        """Clean up in the parent after a run, before the directory is removed."""

    def produce(self, count: int) -> Iterator[None]:
        """Put `count` items."""
        raise NotImplementedError(self.name)

    def consume(self, count: int) -> Iterator[None]:
        """Receive `count` items, and ack them if the system supports acks."""
        raise NotImplementedError(self.name)

    def cycle(self, count: int) -> Iterator[None]:
        """Put, receive and ack `count` items in a single process."""
        raise NotImplementedError(self.name)


class Mpqueue(System):
    """mpqueue under one durability policy, item by item or in batches."""

    def __init__(
        self, durability: str, batch: int = 1, value: object = BODY, **options: object
    ) -> None:
        self.value = value
        self.options: dict[str, Any] = {"durability": durability, **options}
        self.step = batch
        self.name = f"mpqueue {durability}" + (f", batches of {batch}" if batch > 1 else "")

    def _open(self) -> Any:
        return load("mpqueue").Queue("queue", **self.options)

    def prepare(self, directory: Path) -> None:
        super().prepare(directory)
        load("mpqueue").Queue(directory / "queue", **self.options).close()

    def finish(self, directory: Path) -> None:
        load("mpqueue").destroy(directory / "queue")  # This also removes the named semaphore.

    def produce(self, count: int) -> Iterator[None]:
        q = self._open()
        put, put_many, bodies = q.put, q.put_many, [self.value] * self.step
        value = self.value
        yield
        if self.step == 1:
            for _ in range(count):
                put(value)
        else:
            for _ in range(count // self.step):
                put_many(bodies)
        yield
        q.close()

    def consume(self, count: int) -> Iterator[None]:
        q = self._open()
        consumer = q.consumer()
        reserve, reserve_many, ack_many = (
            consumer.reserve,
            consumer.reserve_many,
            consumer.ack_many,
        )
        yield
        if self.step == 1:
            for _ in range(count):
                reserve().ack()
        else:
            while count:
                items = reserve_many(self.step)
                ack_many(items)
                count -= len(items)
        yield
        q.close()

    def cycle(self, count: int) -> Iterator[None]:
        q = self._open()
        consumer = q.consumer()
        put, reserve = q.put, consumer.reserve
        yield
        for _ in range(count):
            put(BODY)
            reserve().ack()
        yield
        q.close()


def get_and_finish(q: Any, count: int) -> None:
    """Call get() and task_done(). In a generator, each call would also be checked for a yield."""
    for _ in range(count):
        q.get()
        q.task_done()


class MpqueueGet(Mpqueue):
    """mpqueue consumed through the methods of `queue.Queue`."""

    def consume(self, count: int) -> Iterator[None]:
        with self._open() as q:
            with contextlib.suppress(queue.Empty):
                q.get_nowait()  # The first call opens the consumer, which is part of the setup.
            yield
            get_and_finish(q, count)
            yield


class _Inherited(System):
    """A queue with put() and get() that the workers inherit from the parent through fork."""

    queue: Any

    def __init__(self, value: object = BODY) -> None:
        self.value = value

    def produce(self, count: int) -> Iterator[None]:
        put, value = self.queue.put, self.value
        yield
        for _ in range(count):
            put(value)
        yield

    def consume(self, count: int) -> Iterator[None]:
        get = self.queue.get
        yield
        for _ in range(count):
            get()
        yield

    def cycle(self, count: int) -> Iterator[None]:
        put, get, value = self.queue.put, self.queue.get, self.value
        yield
        for _ in range(count):
            put(value)
            get()
        yield


class MultiprocessingQueue(_Inherited):
    name = "multiprocessing.Queue"
    note = "in memory"
    maxsize = 0

    def prepare(self, directory: Path) -> None:
        self.queue = multiprocessing.get_context("fork").Queue(self.maxsize)


class ThreadQueue(_Inherited):
    name = "queue.SimpleQueue"
    note = "threads of one process only"

    def prepare(self, directory: Path) -> None:
        self.queue = queue.SimpleQueue()


def _identity(value: Any) -> Any:
    return value


class FasterFifo(System):
    """faster-fifo without pickling, and with a longer timeout than its default."""

    note = "in memory"
    package = "faster_fifo"

    def __init__(self, batch: int = 1, value: bytes = BODY) -> None:
        self.value = value
        self.step = batch
        self.name = "faster-fifo" + (f", batches of {batch}" if batch > 1 else "")

    def prepare(self, directory: Path) -> None:
        load("faster_fifo_reduction")
        self.queue = load("faster_fifo").Queue(
            max_size_bytes=64 << 20, loads=bytes, dumps=_identity
        )

    def produce(self, count: int) -> Iterator[None]:
        put, put_many, bodies = self.queue.put, self.queue.put_many, [self.value] * self.step
        value = self.value
        yield
        if self.step == 1:
            for _ in range(count):
                put(value, True, 600.0)
        else:
            for _ in range(count // self.step):
                put_many(bodies, True, 600.0)
        yield

    def consume(self, count: int) -> Iterator[None]:
        get, get_many = self.queue.get, self.queue.get_many
        yield
        if self.step == 1:
            for _ in range(count):
                get(True, 600.0)
        else:
            while count:
                count -= len(get_many(True, 600.0, self.step))
        yield


class ZmqIpc(System):
    """pyzmq PUSH/PULL over ipc, with raised high-water marks.

    Messages are copied, which is faster than zero-copy at this size. Multipart messages are slower
    than single ones, so there is no batched variant.
    """

    name = "pyzmq ipc"
    note = "in memory"
    package = "zmq"

    def _socket(self, kind: str) -> Any:
        zmq = load("zmq")
        socket = zmq.Context().socket(getattr(zmq, kind))
        socket.setsockopt(zmq.SNDHWM, 100_000)
        socket.setsockopt(zmq.RCVHWM, 100_000)
        return socket

    def produce(self, count: int) -> Iterator[None]:
        socket = self._socket("PUSH")
        zmq = load("zmq")
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.RECONNECT_IVL, 1)
        socket.connect("ipc://socket")
        socket.poll(None, zmq.POLLOUT)  # Finish the handshake before the clock starts.
        send = socket.send
        yield
        for _ in range(count):
            send(BODY)
        yield
        socket.close()

    def consume(self, count: int) -> Iterator[None]:
        socket = self._socket("PULL")
        socket.bind("ipc://socket")
        recv = socket.recv
        yield
        for _ in range(count):
            recv()
        yield
        socket.close()


# ---- on disk -------------------------------------------------------------------------------------


class SqliteAckQueue(System):
    name = "persist-queue SQLiteAckQueue"
    note = "durable: WAL, synchronous FULL"
    package = "persistqueue"

    def _open(self) -> Any:
        return load("persistqueue").SQLiteAckQueue("ack", auto_commit=True, timeout=600.0)

    def prepare(self, directory: Path) -> None:
        load("persistqueue").SQLiteAckQueue(str(directory / "ack"), auto_commit=True).close()

    def produce(self, count: int) -> Iterator[None]:
        q = self._open()
        yield
        for _ in range(count):
            q.put(BODY)
        yield
        q.close()

    def cycle(self, count: int) -> Iterator[None]:
        q = self._open()
        yield
        for _ in range(count):
            q.put(BODY)
            q.ack(q.get())
        yield
        q.close()


class LiteQueue(System):
    name = "litequeue"
    note = "durable: synchronous FULL"
    package = "litequeue"

    def _open(self, path: str = "lite.db") -> Any:
        instance = load("litequeue").LiteQueue(path, timeout=600.0)
        instance.conn.execute("PRAGMA synchronous = FULL")
        return instance

    def prepare(self, directory: Path) -> None:
        self._open(str(directory / "lite.db")).close()

    def produce(self, count: int) -> Iterator[None]:
        q = self._open()
        text = BODY.decode("latin-1")
        yield
        for _ in range(count):
            q.put(text)
        yield
        q.close()

    def cycle(self, count: int) -> Iterator[None]:
        q = self._open()
        text = BODY.decode("latin-1")
        yield
        for _ in range(count):
            q.put(text)
            message = q.pop()
            claim = {"claim_id": message.claim_id} if hasattr(message, "claim_id") else {}
            q.done(message.message_id, **claim)
        yield
        q.close()


class BareFile(System):
    """A baseline for durable writes: pwrite and fdatasync of one frame per item.

    A cycle writes to two files, one for the item and one for its ack.
    """

    name = "pwrite + fdatasync, preallocated"
    note = "durable baseline without a queue"

    def _open(self, name: str) -> int:
        fd = os.open(name, os.O_CREAT | os.O_RDWR, 0o600)
        os.posix_fallocate(fd, 0, 16 << 20)
        os.fsync(fd)
        return fd

    def _write(self, count: int, *files: int) -> Iterator[None]:
        frame = BODY.ljust(FRAME_BYTES, b"\0")
        pwrite, fdatasync = os.pwrite, os.fdatasync
        yield
        for offset in range(0, count * FRAME_BYTES, FRAME_BYTES):
            for fd in files:
                pwrite(fd, frame, offset)
                fdatasync(fd)
        yield
        for fd in files:
            os.close(fd)

    def produce(self, count: int) -> Iterator[None]:
        return self._write(count, self._open("bare"))

    def cycle(self, count: int) -> Iterator[None]:
        return self._write(count, self._open("items"), self._open("acks"))
