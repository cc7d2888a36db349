"""Types of the private C extension. Its public methods are inherited by the mpqueue classes."""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType, GenericAlias, TracebackType
from typing import Any, Final, Generic, Literal, NoReturn, Self, SupportsIndex, final, overload

from numpy.typing import DTypeLike, NDArray
from typing_extensions import Buffer, TypeVar, disjoint_base

from mpqueue.exceptions import Corrupt

_T = TypeVar("_T", default=bytes)
_R = TypeVar("_R", bound=Reserved)
_T_co = TypeVar("_T_co", default=bytes, covariant=True)

DEBUG: Final[bool]
EVENT_LOSS: Final[int]
EVENT_TAKEOVER: Final[int]
EVENT_WEAK: Final[int]
EVENT_LOCK_WAIT: Final[int]
EVENT_RECOVERED: Final[int]
EVENT_NO_SEMAPHORE: Final[int]
EVENT_DEAD: Final[int]
SEMAPHORE_PREFIX: Final[str]

def destroy(path: bytes, /) -> str: ...
def repair(
    path: bytes, dry_run: bool = False, /
) -> tuple[int, int, int, int, int, int, bool, bool]: ...
def read_meta(path: bytes, /) -> tuple[str, str, tuple[tuple[int, bytes], ...], bytes]: ...
def bodies_of(
    items: Iterable[_T], encode: Callable[[_T], object] | None, /
) -> tuple[bytes, ...]: ...
def body_of(item: object, /) -> bytes: ...
def create_semaphore(name: str, mode: int, /) -> None: ...
def check_semaphore(name: str, /) -> None: ...
def unlink_semaphore(name: str, /) -> None: ...
def getpid() -> int: ...
def pidfd_open(pid: int, /) -> int: ...
def file_status(fd: int, /) -> tuple[int, int, int]: ...
def is_shutdown(error: object, /) -> bool: ...
def is_exiting_after_ctrl_c() -> bool: ...
def signals_handled() -> int: ...
def count_put() -> int: ...
def puts_started() -> int: ...
def note_signal(interrupted: bool, /) -> None: ...
def interrupts() -> int: ...
def xxh64(data: Buffer, seed: int = 0, /) -> int: ...

@disjoint_base
class FastTasks:
    def _open_fast_path(
        self,
        consumer: Consumer[Any],
        thread: int,
        interrupts: int,
        caller: CodeType,
        finisher: CodeType,
        nowait: CodeType,
        /,
    ) -> None: ...
    def _close_fast_path(self) -> tuple[int, int, int, Item[Any] | None, int] | None: ...

@final
class FastMethod:
    def __new__(cls, name: Literal["get", "task_done"], general: object, doc: str, /) -> Self: ...
    def __call__(self, *args: Any, **kwargs: Any) -> Any: ...
    def __get__(self, instance: object, owner: type | None = None, /) -> Any: ...

@disjoint_base
class Queue(Generic[_T]):
    _encode: Callable[[_T], Buffer] | None
    _cipher: Any
    _decode: Any  # None or a codecs.registry.Decoder.
    def __init__(
        self,
        path: bytes,
        create: bool = True,
        options: dict[str, object] = ...,
        allow_filesystem: str | None = None,
    ) -> None: ...
    @property
    def uuid(self) -> str: ...
    @property
    def _files_uuid(self) -> str: ...
    @property
    def path(self) -> str: ...
    @property
    def _incarnation(self) -> int: ...
    @property
    def _semaphore_name(self) -> str: ...
    @property
    def closed(self) -> bool: ...
    @overload
    def put(
        self: Queue[bytes],
        item: Buffer,
        block: bool = True,
        timeout: float | None = None,
        *,
        on_full: Literal["raise"] = "raise",
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int: ...
    @overload
    def put(
        self: Queue[bytes],
        item: Buffer,
        block: bool = True,
        timeout: float | None = None,
        *,
        on_full: Literal["drop"],
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int | None: ...
    @overload
    def put(
        self,
        item: _T,
        block: bool = True,
        timeout: float | None = None,
        *,
        on_full: Literal["raise"] = "raise",
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int: ...
    @overload
    def put(
        self,
        item: _T,
        block: bool = True,
        timeout: float | None = None,
        *,
        on_full: Literal["drop"],
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int | None: ...
    @overload
    def put_nowait(
        self: Queue[bytes],
        item: Buffer,
        *,
        on_full: Literal["raise"] = "raise",
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int: ...
    @overload
    def put_nowait(
        self: Queue[bytes],
        item: Buffer,
        *,
        on_full: Literal["drop"],
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int | None: ...
    @overload
    def put_nowait(
        self,
        item: _T,
        *,
        on_full: Literal["raise"] = "raise",
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int: ...
    @overload
    def put_nowait(
        self,
        item: _T,
        *,
        on_full: Literal["drop"],
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int | None: ...
    @overload
    def put_many(
        self: Queue[bytes],
        items: Iterable[Buffer],
        *,
        atomic: Literal[True] = True,
        block: bool = True,
        timeout: float | None = None,
        keys: None = None,
        delay: float | None = None,
    ) -> range: ...
    @overload
    def put_many(
        self: Queue[bytes],
        items: Iterable[Buffer],
        *,
        atomic: Literal[False],
        block: bool = True,
        timeout: float | None = None,
        keys: None = None,
        delay: float | None = None,
    ) -> list[range]: ...
    @overload
    def put_many(
        self: Queue[bytes],
        items: Iterable[Buffer],
        *,
        atomic: bool = True,
        block: bool = True,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None],
        delay: float | None = None,
    ) -> list[int]: ...
    @overload
    def put_many(
        self,
        items: Iterable[_T],
        *,
        atomic: Literal[True] = True,
        block: bool = True,
        timeout: float | None = None,
        keys: None = None,
        delay: float | None = None,
    ) -> range: ...
    @overload
    def put_many(
        self,
        items: Iterable[_T],
        *,
        atomic: Literal[False],
        block: bool = True,
        timeout: float | None = None,
        keys: None = None,
        delay: float | None = None,
    ) -> list[range]: ...
    @overload
    def put_many(
        self,
        items: Iterable[_T],
        *,
        atomic: bool = True,
        block: bool = True,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None],
        delay: float | None = None,
    ) -> list[int]: ...
    def _put_encoded(
        self,
        items: Iterable[Buffer],
        *,
        atomic: Literal[True] = True,
        block: bool = True,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None] | None,
        delay: float | tuple[float | None, ...] | None = None,
    ) -> range | list[int]: ...
    def _put_rows(
        self,
        data: Buffer,
        size: int,
        atomic: bool,
        timeout: float | None,
        delay: float | None,
        /,
    ) -> range | list[range]: ...
    def flush(self) -> None: ...
    def seal(self) -> None: ...
    def unseal(self) -> None: ...
    def _running_blocks(self) -> set[int]: ...
    def _set_tasks(self, tasks: FastTasks | None, /) -> None: ...
    def _share(self, other: Queue[_T], /) -> None: ...
    def _producer_blocked(self) -> bool: ...
    def _shutdown(self, immediate: bool, /) -> None: ...
    def close(self) -> None: ...
    @overload
    def _claim(
        self,
        body: Buffer,
        headers: Mapping[str, str] | None,
        timeout: float,
        key: bytes | str | None = None,
        delay: float | None = None,
        metadata: tuple[bytes, int, int, int, bytes] | None = None,
        import_key: bool = False,
        /,
    ) -> tuple[int, int | None]: ...
    @overload
    def _claim(
        self,
        body: Buffer,
        headers: Mapping[str, str] | None,
        timeout: None,
        key: bytes | str | None = None,
        delay: float | None = None,
        metadata: tuple[bytes, int, int, int, bytes] | None = None,
        import_key: bool = False,
        /,
    ) -> tuple[int, int | None] | None: ...
    def _check_key(self, key: bytes | str, /) -> None: ...
    def _await_flush(self, ticket: int, /) -> None: ...
    def _members(self) -> list[tuple[Any, ...]]: ...
    def _options(self) -> dict[str, Any]: ...
    def _set_options(self, options: dict[str, object], /) -> None: ...
    def _keys(self) -> tuple[str, str, tuple[tuple[int, bytes], ...], bytes]: ...
    def _add_key(
        self, newest: tuple[int, bytes] | None, id: int, check: bytes, mask: bytes, /
    ) -> bool: ...
    def _stats(self) -> dict[str, Any]: ...
    def _check_exists(self) -> None: ...
    def _flush_at_exit(self) -> None: ...
    def _open_semaphore(self, name: str | None, device: int, inode: int, /) -> None: ...
    def _report_events(
        self,
        events: int,
        lost_items: int,
        lost_bytes: int,
        holder: int,
        torn_items: int,
        at_most: int,
        dead: str,
        /,
    ) -> None: ...
    def __bool__(self) -> Literal[True]: ...
    def __len__(self) -> int: ...
    def __class_getitem__(cls, item: Any, /) -> GenericAlias: ...

@disjoint_base
class Consumer(Generic[_T]):
    on_loss: Callable[[Corrupt], object] | None
    def __init__(
        self,
        queue: Queue[_T],
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
        item_type: type[Item[_T]] = ...,
    ) -> None: ...
    @property
    def queue(self) -> Queue[_T]: ...
    @property
    def views(self) -> bool: ...
    @property
    def closed(self) -> bool: ...
    @overload
    def reserve(self, timeout: None = None) -> Item[_T]: ...
    @overload
    def reserve(self, timeout: float | None) -> Item[_T] | None: ...
    def reserve_many(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> list[Item[_T]]: ...
    def _reserve_buffer(
        self, type: type[_R], n: int, max_bytes: int, linger: float, timeout: float | None, /
    ) -> _R: ...
    def _reserve_run(self, type: type[_R], n: int, length: int, timeout: float | None, /) -> _R: ...
    @overload
    def take(self, timeout: None = None) -> Item[_T]: ...
    @overload
    def take(self, timeout: float | None) -> Item[_T] | None: ...
    def peek(self) -> Item[_T] | None: ...
    def wait(self, timeout: float | None = None) -> bool: ...
    def skip(self) -> int | None: ...
    def ack(self, item: Item[_T], durable: bool = False) -> None: ...
    def ack_many(self, items: Iterable[Item[_T]], durable: bool = False) -> None: ...
    def ack_up_to(self, seq: int, /) -> int: ...
    def nack(
        self, item: Item[_T], delay: float | None = None, *, reason: str | None = None
    ) -> None: ...
    def requeue(self, item: Item[_T], /) -> None: ...
    def next_delay(self) -> float | None: ...
    def peek_many(self, n: int, /) -> list[Item[_T]]: ...
    def discard_until(self, seq: int, /) -> int: ...
    def _at_end(self) -> bool: ...
    def _supervise(self, max_attempts: int, /) -> None: ...
    def _keep_order(self) -> None: ...
    def _end_seq(self) -> int: ...
    def _reserve_range(
        self, first: int, end: int, /
    ) -> tuple[Item[_T] | None, int, bool, bool]: ...
    def _report_losses(self) -> None: ...
    def _owns(self, item: Item[_T], /) -> bool: ...
    def _redrive(
        self, items: tuple[Item[_T], ...], queue: Queue[_T], timeout: float | None = 0, /
    ) -> int: ...
    def _redrive_skip(self, item: Item[_T], /) -> None: ...
    def rewind(self) -> tuple[int, int]: ...
    def checkpoint(self) -> None: ...
    def fileno(self) -> int: ...
    def close(self) -> None: ...
    def __class_getitem__(cls, item: Any, /) -> GenericAlias: ...

@disjoint_base
class Item(Generic[_T_co]):
    _on_drop: Callable[[int], bool]
    _blocks: int
    @property
    def _puts_started(self) -> int: ...
    _ack_refused: bool
    _outputs: set[str]
    @property
    def _acked(self) -> bool: ...
    @property
    def _lost(self) -> bool: ...
    @property
    def _signals(self) -> int: ...
    @property
    def body(self) -> bytes:
        """The stored bytes. With views=True, this is a read-only memoryview at run time."""

    @property
    def value(self) -> _T_co:
        """The decoded body if the queue has a codec, otherwise the body itself."""

    @property
    def seq(self) -> int: ...
    @property
    def attempts(self) -> int: ...
    @property
    def id(self) -> str: ...
    @property
    def enqueued_at(self) -> float: ...
    @property
    def key(self) -> bytes | None: ...
    @property
    def headers(self) -> dict[str, str]: ...
    @property
    def _stored_headers(self) -> dict[str, str]: ...
    @property
    def settled(self) -> bool: ...
    def array(self, dtype: DTypeLike | None = None) -> NDArray[Any]: ...
    def ack(self, durable: bool = False) -> None: ...
    def nack(self, delay: float | None = None, *, reason: str | None = None) -> None: ...
    def dead_letter(self, reason: str = "rejected") -> None: ...
    @property
    def _rejected(self) -> bool: ...
    @_rejected.setter
    def _rejected(self, value: bool) -> None: ...
    @property
    def _codec_name(self) -> str: ...
    @property
    def _extension(self) -> bytes: ...
    def extend_lease(self, seconds: float, /) -> None: ...
    def release(self, delay: float = 0, /) -> None: ...
    def _set_prefetched(self, prefetched: bool, /) -> None: ...
    def _count_attempt(self) -> None: ...
    def _unreserve(self, delay: float = 0, /) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        /,
    ) -> Literal[False]: ...
    def __reduce__(self) -> NoReturn: ...
    def __class_getitem__(cls, item: Any, /) -> GenericAlias: ...

@disjoint_base
class TypedItem(Item[_T_co]):
    """An item from a queue with a codec. Its `value` is decoded on first access."""

@disjoint_base
class Reserved:
    """The base class of mpqueue.ReservedBatch and mpqueue.ReservedArray."""

    @property
    def seqs(self) -> memoryview[int] | range: ...
    @property
    def settled(self) -> bool: ...
    @property
    def _data(self) -> bytearray: ...
    @property
    def _offsets(self) -> memoryview[int]: ...
    @property
    def _stride(self) -> int: ...
    def __iter__(self) -> Iterator[bytes]: ...
    def ack(
        self,
        which: SupportsIndex | slice | Iterable[SupportsIndex] | None = None,
        *,
        durable: bool = False,
    ) -> None: ...
    def nack(
        self, which: SupportsIndex | slice | Iterable[SupportsIndex] | None = None, /
    ) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        /,
    ) -> Literal[False]: ...
    def __reduce__(self) -> NoReturn: ...
    def __len__(self) -> int: ...
    def __getitem__(self, index: int, /) -> bytes: ...

@final
class View:
    if sys.version_info >= (3, 12):
        def __buffer__(self, flags: int, /) -> memoryview: ...
