"""An asyncio interface to mpqueue, in which many tasks can put and reserve concurrently.

>>> async def main() -> None:
...     async with AsyncQueue(mpqueue.Queue("spool")) as q:
...         await q.put(b"hello")
...         async with q.consumer() as consumer:
...             async for item in consumer:
...                 with item:  # acks on success, nacks on an exception
...                     await handle(item.body)

Waiting for an item needs no thread, because the event loop watches `Consumer.fileno()`. `put()` is
first tried on the loop. It uses a thread only to wait for free space, the header lock or the disk.

Each object belongs to one process, and a consumer also belongs to one event loop. In a forked
child, `close()` does nothing and other calls raise `Closed`. The underlying `Queue` still works
there and can be wrapped again.
"""

from mpqueue.aio.consumer import AsyncConsumer
from mpqueue.aio.queue import AsyncQueue

__all__ = ["AsyncConsumer", "AsyncQueue"]
