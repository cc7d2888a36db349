"""The deduplication key of a dead letter or a lost item is released, so it can be resubmitted."""

import asyncio
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue._core import retries
from mpqueue.aio import AsyncQueue
from mpqueue.codecs import Aes
from mpqueue.reader import verify
from mpqueue.stores import MemoryStore, StoreQueue

Boot = Callable[..., Any]
files_only = pytest.mark.parametrize("boot", ["files"], indirect=True)


@pytest.fixture(params=["files", "store"])
def boot(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Boot]:
    """Return a function that opens a queue. Opening the same queue again simulates a reboot."""
    queues: dict[str, Any] = {}
    stores = defaultdict[str, MemoryStore](MemoryStore)

    def reopen(name: str = "q", **options: Any) -> Any:
        if name in queues:
            queues[name].close()
            monkeypatch.setenv("MPQ_BOOT_ID", uuid.uuid4().hex)
        if request.param == "files":
            queues[name] = mpqueue.Queue(tmp_path / name, key_window=10, **options)
        else:
            queues[name] = StoreQueue(stores[name], key_window=10, **options)
        return queues[name]

    yield reopen
    for queue in queues.values():
        queue.close()


def fail_next(q: Any) -> None:
    with q.consumer() as consumer:
        consumer.reserve(0).dead_letter("failed")


def is_accepted(q: Any, key: str = "job") -> bool:
    before = len(q)
    q.put(b"fixed", key=key)
    return len(q) > before


@pytest.mark.parametrize("reboots", [0, 2])
@pytest.mark.parametrize("how", ["explicit", "attempts", "parked", "requeued", "dropped"])
def test_a_dead_letter_can_be_resubmitted_once(boot: Boot, how: str, reboots: int) -> None:
    q = boot(max_attempts=1) if how == "attempts" else boot()
    q.put_many([b"slow", b"typo"], keys=["slow", "job"])
    with q.consumer() as consumer:
        slow, item = consumer.reserve(0), consumer.reserve(0)
        if how == "requeued":
            consumer.requeue(item)
            item = consumer.reserve(0)
        if how == "attempts":
            item.nack(0)
            assert consumer.reserve(0) is None
        elif how == "parked":
            consumer.park(item)
        else:
            item.dead_letter("failed")
        slow.release()
    if how == "dropped":
        assert q.dead.purge() == 1
    for _ in range(reboots):
        q = boot()
    assert [is_accepted(q, key) for key in ("slow", "job", "job")] == [False, True, False]
    assert not is_accepted(boot())


def test_a_resubmitted_item_can_fail_again(boot: Boot) -> None:
    pytest.importorskip("cryptography")
    for _ in range(3):
        q = boot(codec=Aes(keys={1: bytes(range(32))}))
        assert is_accepted(q)
        fail_next(q)
    assert q.dead.redrive() == len(q) == 3


@pytest.mark.parametrize("redriven", [False, True])
def test_a_put_with_a_released_item_key_is_not_refused(boot: Boot, redriven: bool) -> None:
    q = boot()
    q.put(b"typo", key="job")
    if redriven:
        fail_next(q)
        q.dead.redrive()
    with q.consumer() as consumer, consumer.reserve(0) as item:
        key = item.key
        if not redriven:
            item.dead_letter("failed")
        q.put(b"fixed", key=key, delay=60)
    assert len(q) == 1


def test_a_reused_seq_is_not_mistaken_for_that_of_a_redriven_item(boot: Boot) -> None:
    q = boot()
    q.put_many([b"done", b"typo"], keys=[None, "job"])
    with q.consumer() as consumer:
        consumer.reserve(0).ack()
    fail_next(q)
    q = boot()
    q.dead.redrive()
    with q.consumer() as consumer, consumer.reserve(0):
        q.put(b"next", key="next", delay=60)
    assert len(q) == 1


def test_a_consumer_of_dead_letters_can_resubmit_them(boot: Boot) -> None:
    q = boot()
    q.put(b"typo", key="job")
    fail_next(q)
    with q.dead.queue.consumer() as consumer, consumer.reserve(0) as item:
        if isinstance(q, StoreQueue):
            q.put(b"fixed", key=item.key)
        else:
            asyncio.run(AsyncQueue(q).put(b"fixed", key=item.key))
    assert (len(q), len(q.dead)) == (1, 0)


@files_only
@pytest.mark.parametrize("event", ["backup", "lost file", "reclaimed"])
def test_a_release_is_kept_in_the_keys_file(boot: Boot, tmp_path: Path, event: str) -> None:
    q = boot(segment_size=65536)
    q.put(b"typo", key="job")
    if event == "lost file":
        Path(q.path, "keys").unlink()
    fail_next(q)
    if event == "backup":
        mpqueue.backup(q.path, tmp_path / "copy")
    elif event == "reclaimed":
        with q.consumer() as consumer:
            for _ in range(10):
                q.put(bytes(30_000))
                consumer.reserve(0).ack(durable=True)
    assert not [each for each in verify(q.path).findings if each.file == "keys"]
    assert is_accepted(boot("copy" if event == "backup" else "q"))


@files_only
def test_recovery_does_not_restore_the_key_from_a_copy_of_an_imported_item(boot: Boot) -> None:
    source, q = boot("source"), boot()
    source.put(b"typo", key="job")
    run_cli("import", q.path, stdin=run_cli("export", source.path).stdout)
    with q.consumer() as consumer:
        consumer.requeue(consumer.reserve(0))
    fail_next(q)
    assert is_accepted(boot())


def test_a_return_from_a_retry_queue_is_reported(
    boot: Boot, caplog: pytest.LogCaptureFixture
) -> None:
    retries.warn_same_key.cache_clear()  # All memory stores have the same path.
    main, retry = boot(), boot("retry")
    main.put(b"job", key="job")
    with main.consumer() as consumer:
        for _ in range(2):  # A redelivery is expected to repeat its put.
            retry.put(b"job", key=(item := consumer.reserve(0)).key)
            item.nack(0)
    assert not caplog.messages
    with retry.consumer() as consumer, consumer.reserve(0) as item:
        main.put(item.body, key=item.key)
    assert "that retry will not happen" in caplog.text


@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize("how", ["nack", "block", "stack"])
def test_the_last_failed_attempt_releases_the_key(boot: Boot, how: str, reboot: bool) -> None:
    q = boot(max_attempts=2)
    q.put(b"typo", key="job")
    with q.consumer() as consumer:
        consumer.reserve(0).nack(0)
        consumer.reserve(0).release()
        assert not is_accepted(q)
        if how == "nack":
            consumer.reserve(0).nack()
        elif how == "block":
            with suppress(KeyError), consumer.reserve(0):
                raise KeyError
        else:
            with suppress(KeyError), ExitStack() as stack:
                stack.enter_context(consumer.reserve(0))
                raise KeyError
        if not reboot:
            assert is_accepted(q)
            with consumer.reserve(0) as item:
                assert (item.body, len(q.dead)) == (b"fixed", 1)
    assert is_accepted(boot(max_attempts=2)) == reboot


def test_recovery_ignores_the_key_of_a_redriven_item(boot: Boot) -> None:
    q = boot()
    q.put(b"typo", key="job")
    fail_next(q)
    q.dead.redrive()
    if not isinstance(q, StoreQueue):
        # Remove every other record of the key, because its release would hide the redriven item.
        q.close()
        damage(q, "body", b"typo", last=False)
        Path(q.path, "keys").unlink()
    q = boot()
    assert (len(q), is_accepted(q)) == (1, True)


def damage(q: Any, part: str, body: bytes, *, last: bool = True) -> None:
    """Destroy a part of the last or first frame whose body starts with `body`."""
    path = max(each for each in Path(q.path).glob("segment-*") if body in each.read_bytes())
    data = path.read_bytes()
    offset = data.rindex(body) if last else data.index(body)
    if part == "segment":
        path.unlink()
        return
    with path.open("r+b") as file:
        file.seek(offset if part == "body" else offset - 40)
        file.write(b"????")


@pytest.mark.extended
@files_only
@pytest.mark.parametrize("finder", ["consumer", "consumer before a reboot", "repair"])
@pytest.mark.parametrize(
    ("state", "part"),
    [
        *product(["ready", "held"], ["body", "header", "segment"]),
        ("requeued", "body"),
    ],
)
def test_a_lost_item_can_be_resubmitted_once(
    boot: Boot, state: str, part: str, finder: str
) -> None:
    q = boot(segment_size=65536)
    q.put_many([b"first", b"victim", b"acked"], keys=["first", "job", "acked"])
    with q.consumer() as consumer:
        first, victim, acked = consumer.reserve_many(3)
        consumer.ack_many([first, acked])
        if state == "held":
            victim.nack(3600)
        elif state == "requeued":
            consumer.requeue(victim)
    for _ in range(3):
        q.put(bytes(30_000))
    q.put(b"intact", key="intact")
    q = boot() if state == "held" else q  # Recovery saves the keys of held items in the file.
    q.close()
    damage(q, part, b"victim")
    if finder == "repair":
        assert mpqueue.repair(q.path).lost_items
    else:
        with mpqueue.Queue(q.path) as q, q.consumer() as consumer, pytest.raises(mpqueue.Corrupt):
            list(consumer.drain(ack="on_read"))
    with boot() if "reboot" in finder else mpqueue.Queue(q.path) as q:
        assert [is_accepted(q, key) for key in ("job", "job", "intact")] == [True, False, False]
        if part != "segment":
            assert [is_accepted(q, key) for key in ("first", "acked")] == [False, False]
    assert not is_accepted(boot())


@pytest.mark.extended
@pytest.mark.each_value
@files_only
@pytest.mark.parametrize("finder", ["consumer", "consumer after a reboot", "repair"])
@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize(
    "offset",  # Relative to the key, which is followed by the item's original ID and attempts.
    [-24, -4, -2, 0, 4, 6, 8, 32, 44],
    ids=lambda offset: f"byte {offset}",
)
def test_a_moved_item_with_corrupt_metadata_can_be_resubmitted(
    boot: Boot, offset: int, held: bool, finder: str
) -> None:
    q = boot(segment_size=65536)
    q.put_many([b"victim", b"acked", b"moved"], keys=["job", "acked", "moved"])
    with q.consumer() as consumer:
        victim, acked, moved = consumer.reserve_many(3)
        acked.ack()
        consumer.requeue(victim)
        consumer.requeue(moved)
        if held:
            consumer.reserve(0).nack(3600)
            consumer.reserve(0).nack(3600)
        for _ in range(8):
            q.put(bytes(30_000))
            if held:
                consumer.reserve(0).ack()
    q.close()
    segment = min(Path(q.path).glob("segment-*"))
    data = bytearray(segment.read_bytes())
    data[data.rindex(b"\3\0job") + 2 + offset] ^= 1 if offset == 32 else 0x41
    segment.write_bytes(data)
    if finder == "repair":
        assert mpqueue.repair(q.path).lost_items == 1
    else:
        q = boot() if "reboot" in finder else mpqueue.Queue(q.path)
        with q, q.consumer() as consumer, pytest.raises(mpqueue.Corrupt):
            consumer.reserve(0)
    q = boot()
    assert [is_accepted(q, key) for key in ("job", "acked", "moved")] == [True, False, False]


@files_only
@pytest.mark.parametrize("requeued", [False, True])
@pytest.mark.extended
def test_a_repeated_import_restores_only_the_lost_item(boot: Boot, requeued: bool) -> None:
    source, q = boot("source"), boot()
    source.put_many([b"victim", b"intact"])
    exported = run_cli("export", source.path).stdout
    run_cli("import", q.path, stdin=exported)
    with q.consumer() as consumer:
        if requeued:
            consumer.requeue(consumer.reserve(0))
        damage(q, "body", b"victim")
        with pytest.raises(mpqueue.Corrupt):
            list(consumer.drain(ack="on_read"))
        list(consumer.drain(ack="on_read"))
        run_cli("import", q.path, stdin=exported)
        assert [item.body for item in consumer.peek_many(9)] == [b"victim"]
    q = boot()
    run_cli("import", q.path, stdin=exported)
    assert len(q) == 1


@pytest.mark.parametrize("how", ["put_many", "waiting put", "append", "append to a store"])
def test_a_retry_is_refused_before_its_put_is_deferred(open_queue: Any, how: str) -> None:
    async def retry(first: mpqueue.Item, second: mpqueue.Item) -> None:
        if how == "put_many":
            await aq.put_many([b"job"], keys=[first.key])
        elif how.startswith("append"):
            with q.batch() as batch:
                batch.append(b"job", key=first.key)
                assert second.key
        else:
            earlier = asyncio.create_task(aq.put_many([b"other"]))
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(lambda: second.key)
            try:
                await aq.put(b"job", key=first.key)
            finally:
                await earlier

    aq = AsyncQueue(q := open_queue(key_window=10))
    if how == "append to a store":
        q = StoreQueue(MemoryStore(), key_window=10)
    q.put_many([b"job", b"job"], keys=["first", "second"])
    with q, q.consumer() as consumer:
        items = consumer.reserve_many(2)
        with pytest.raises(ValueError, match="nack"):
            asyncio.run(retry(*items))


@files_only
def test_a_requeued_item_does_not_release_the_key_of_a_newer_item(boot: Boot) -> None:
    q = boot()
    q.put(b"old", key="k")
    q.put_many([b"other"] * 10, keys=[str(n) for n in range(10)])  # "k" leaves the window.
    newer = q.put(b"new", key="k")
    with q.consumer() as consumer:
        old, *rest = consumer.reserve_many(12)
        consumer.ack_many(rest)
        consumer.requeue(old)
        consumer.reserve().dead_letter()
    assert (q.put(b"new", key="k"), len(q)) == (newer, 0)


def test_purge_releases_the_keys_of_a_store_that_was_opened_without_key_window() -> None:
    with StoreQueue(store := MemoryStore(), key_window=10) as q:
        assert is_accepted(q)
    with StoreQueue(store) as q:
        assert q.purge() == 1
    with StoreQueue(store, key_window=10) as q:
        assert is_accepted(q)


def test_purging_a_dead_letter_keeps_the_key_of_its_resubmitted_item(boot: Boot) -> None:
    q = boot()
    assert is_accepted(q)
    fail_next(q)
    q = boot()
    assert is_accepted(q)  # A store reuses the sequence number of the first put.
    assert q.dead.queue.purge() == 1
    assert not is_accepted(boot())
