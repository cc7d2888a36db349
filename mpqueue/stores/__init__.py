"""Queues over a key/value store, for the threads of one process.

>>> from mpqueue.stores import MemoryStore, StoreQueue
>>> q = StoreQueue(MemoryStore())
>>> q.put(b"hello")
1
>>> with q.consumer() as c, c.reserve() as item:
...     item.body
b'hello'

Implement the `Store` protocol to add a backend. The LMDB and RocksDB libraries are optional extras,
which are imported when the corresponding store is opened.
"""

from mpqueue.stores.base import Op, Store
from mpqueue.stores.consumer import StoreConsumer
from mpqueue.stores.item import StoreItem
from mpqueue.stores.lmdb import LmdbStore
from mpqueue.stores.memory import MemoryStore
from mpqueue.stores.queue import StoreQueue
from mpqueue.stores.rocksdb import RocksdbStore
from mpqueue.stores.sqlite import SqliteStore

__all__ = [
    "LmdbStore",
    "MemoryStore",
    "Op",
    "RocksdbStore",
    "SqliteStore",
    "Store",
    "StoreConsumer",
    "StoreItem",
    "StoreQueue",
]
