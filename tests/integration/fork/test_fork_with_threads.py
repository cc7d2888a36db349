"""Handles keep working in the parent and the child, regardless of when the fork happens.

The tests fork while other threads are inside queue calls, while items are in flight, and from
signal handlers. Most children exit through normal interpreter shutdown, which also tests the
cleanup of inherited handles.
"""

from pathlib import Path

import pytest

from instruments import exhaustive, size
from scripts import Script

pytestmark = pytest.mark.extended


@pytest.fixture
def run_script(tmp_path: Path, spool: Path) -> Script:
    return Script(tmp_path, spool)


def test_fork_while_threads_are_blocked(run_script: Script) -> None:
    run_script(
        """
        q = Queue(path, segment_size=65536, capacity=2)
        q.put(b"held")
        q.put(b"held too")
        c = q.consumer()
        held = c.reserve_many(2)
        got, entered = [], threading.Barrier(4)
        def put():
            entered.wait()
            q.put(b"from a thread")
        def reserve():
            entered.wait()
            with c.reserve() as item:
                got.append(item.body)
        threads = [threading.Thread(target=call) for call in (put, put, reserve)]
        for thread in threads:
            thread.start()
        entered.wait()
        while q.stats().waits < 3:  # Wait for the threads to block.
            pass
        for number in range(6):
            pid = os.fork()
            if pid == 0:
                if number % 3:  # The other children exit without using the handle.
                    assert q.put(b"x", block=False, on_full="drop") is None
                    assert (len(q), q.stats().reserved_items) == (2, 2)
                    if number % 3 == 1:
                        q.close()
                sys.exit(0)
            assert os.waitpid(pid, 0)[1] == 0
        c.ack_many(held)
        threads[2].join()
        with c.reserve() as item:
            got.append(item.body)
        for thread in threads:
            thread.join()
        assert got == [b"from a thread"] * 2
        stats = q.stats()
        assert (stats.items_enqueued, stats.items_acked, stats.items_dropped) == (4, 4, 4)
        q.close()
        """
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("durability", ["none", "group", "sync"])
def test_fork_while_threads_are_busy(run_script: Script, durability: str) -> None:
    """Other threads may hold the handle's locks at the time of the fork."""
    run_script(
        """
        import gc
        q = Queue(path, segment_size=1 << 20, max_segments=100, durability=sys.argv[2])
        c = q.consumer()
        stop = threading.Event()
        def put():  # Large batches are claimed and copied with the GIL released.
            while not stop.is_set():
                q.put(b"x" * 100_000)
                q.put_many([b"y"] * 4000)
        def take():
            while not stop.is_set() or any(thread.is_alive() for thread in threads[:2]):
                c.ack_many(c.reserve_many(5000, timeout=0.001))
        def flush():
            while not stop.is_set():
                q.flush()
        threads = [threading.Thread(target=call) for call in (put, put, take, flush)]
        for thread in threads:
            thread.start()
        def child(index):
            global q, c
            if index:
                q.put(b"child")
                q.close()
            else:
                del q, c  # Let the garbage collector close the unused handles.
                gc.collect()
        try:
            for number in range(int(sys.argv[3])):
                work.run("os", 2, child)
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        for item in c.drain(ack="on_read"):
            pass
        stats = q.stats()
        assert (stats.depth, stats.claim_gaps, stats.items_redelivered) == (0, 0, 0)
        assert stats.items_enqueued == stats.items_acked
        q.close()
        """,
        durability,
        size(30, full=100),
    )


def test_threads_of_a_child_can_make_their_first_calls_concurrently(run_script: Script) -> None:
    run_script(
        """
        q = Queue(path, segment_size=65536)
        q.put(b"parent")
        for _ in range(10):
            pid = os.fork()
            if pid == 0:
                entered = threading.Barrier(8)
                seqs = []
                def put():
                    entered.wait()
                    seqs.append(q.put(b"child"))
                threads = [threading.Thread(target=put) for _ in range(8)]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                alive = q.stats().members_alive
                sys.exit(0 if len(set(seqs)) == 8 and alive == 2 else 1)
            assert os.waitpid(pid, 0)[1] == 0
        with q.consumer() as c:
            assert [item.body for item in c.drain(ack="on_read")] == [b"parent"] + [b"child"] * 80
        q.close()
        """
    )


def test_consumer_and_its_items_stay_with_the_parent(run_script: Script) -> None:
    """A child never releases the parent's consumer role or items, and never warns about them."""
    run_script(
        """
        import gc
        q = Queue(path, segment_size=65536)
        q.put_many([b"a", b"b", b"c"])
        c = q.consumer()
        held = c.reserve_many(2)
        for action in ("nothing", "use", "close", "drop", "consume"):
            pid = os.fork()
            if pid == 0:
                if action in ("use", "close"):
                    for call in (held[0].ack, held[1].nack, c.reserve, c.rewind, c.checkpoint):
                        try:
                            call()
                        except mpqueue.Closed as error:
                            assert "parent" in str(error)
                        else:
                            os._exit(1)
                if action == "close":
                    c.close()
                    q.close()
                    c.close()
                if action == "drop":
                    del held, c
                    gc.collect()
                if action == "consume":
                    try:
                        q.consumer()
                    except mpqueue.ConsumerBusy as busy:
                        assert busy.pid == os.getppid()
                    else:
                        os._exit(2)
                sys.exit(0)
            assert os.waitpid(pid, 0)[1] == 0, action
            stats = q.stats()
            assert (stats.reserved_items, stats.consumer_pid) == (2, os.getpid()), action
        with c.reserve() as item:
            assert (item.body, item.attempts) == (b"c", 1)
        c.ack_many(held)
        assert q.stats().items_acked == 3
        q.close()
        """
    )


@pytest.mark.parametrize("use", ["used there", *exhaustive("not used there")])
@pytest.mark.parametrize("call", ["put", "put_many", "reserve", "standby", "join"])
def test_fork_in_a_signal_handler_in_the_middle_of_a_call(
    run_script: Script, call: str, use: str
) -> None:
    """The child resumes the interrupted call as a separate member and can close its handles.

    close() must not hang if the child used the handle inside the signal handler. A child that was
    waiting for the consumer role must not end up holding it through an unusable consumer.
    """
    run_script(
        """
        q = Queue(path, segment_size=65536, capacity=1)
        q.put(b"first")
        other = Queue(path)
        c = other.consumer()
        item = c.reserve()
        standby = Queue(path)
        children = []
        def fork(*_):
            signal.setitimer(signal.ITIMER_REAL, 0)
            read, write = os.pipe()
            pid = os.fork()
            children.append(pid)
            if pid == 0:
                os.read(read, 1)
                if sys.argv[3] == "used there":
                    assert len(q) + len(other) + len(standby) >= 0
                return
            item.ack()  # Free capacity for either the parent's put or the child's.
            os.write(write, b"1")
        signal.signal(signal.SIGALRM, fork)
        signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
        name, before = sys.argv[2], q._incarnation
        try:
            if name == "put":
                q.put(b"second", timeout=0.2)
            elif name == "put_many":
                q.put_many([b"second"], timeout=0.2)
            elif name == "reserve":
                c.reserve(timeout=0.2)
            elif name == "standby":
                standby.consumer(wait=0.2)
            else:
                assert q.join(timeout=3600)
        except (mpqueue.Full, mpqueue.Closed, mpqueue.ConsumerBusy):
            pass
        signal.setitimer(signal.ITIMER_REAL, 0)
        if children[0] == 0:
            if sys.argv[3] != "used there":
                assert (q._incarnation == before) == (name not in ("put", "put_many", "join"))
            assert q.stats().fault is False
            for handle in (q, other, standby):
                handle.close()
            sys.exit(0)
        assert os.waitpid(children[0], 0)[1] == 0
        stats = q.stats()
        assert (stats.fault, stats.claim_gaps) == (False, 0)
        puts = name in ("put", "put_many")
        assert stats.items_enqueued == (2 if puts else 1)
        while stats.depth:
            with c.reserve() as item:
                assert item.body == b"second"
            stats = q.stats()
        assert stats.members_alive == 3
        for handle in (q, other, standby):
            handle.close()
        """,
        call,
        use,
    )


def test_child_forked_during_a_standby_wait_can_consume(run_script: Script) -> None:
    """The parent and the child each acquire the consumer role, in either order."""
    run_script(
        """
        q, standby = Queue(path, segment_size=65536), Queue(path)
        q.put_many([b"a", b"b"])
        holder = q.consumer()
        children = []
        def fork(*_):
            children.append(os.fork())
            if children[0]:
                holder.close()
        signal.signal(signal.SIGALRM, fork)
        signal.setitimer(signal.ITIMER_REAL, 0.02)
        with standby.consumer(wait=60) as consumer, consumer.reserve(timeout=0) as item:
            assert item.body in (b"a", b"b")
        if children[0] == 0:
            standby.close()
            sys.exit(0)
        assert os.waitpid(children[0], 0)[1] == 0
        with standby.consumer() as consumer:
            assert consumer.reserve(timeout=0) is None
        q.close()
        standby.close()
        """
    )


@pytest.mark.parametrize("call", ["len(q)", "q.stats()", "q.members()", "repr(q)"])
def test_first_read_only_call_in_a_child_can_be_interrupted(run_script: Script, call: str) -> None:
    """The first call joins the queue, so it blocks on the open lock that this test holds."""
    run_script(
        """
        import fcntl, struct
        q = Queue(path, segment_size=65536)
        meta = os.open(os.path.join(path, "meta"), os.O_RDWR)
        open_lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 1 << 61, 1, 0)
        fcntl.fcntl(meta, fcntl.F_OFD_SETLK, open_lock)
        child = os.fork()
        if child == 0:
            os.close(meta)
            class Interrupted(Exception):
                pass
            def interrupt(*_):
                raise Interrupted
            signal.signal(signal.SIGALRM, interrupt)
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            try:
                eval(sys.argv[2])
            except Interrupted:
                os._exit(0)
            os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        os.close(meta)
        q.close()
        """,
        call,
    )


def test_put_nowait_waits_briefly_for_the_thread_that_joins_the_queue(run_script: Script) -> None:
    """The open lock blocks whichever thread joins first, and the other one waits for it."""
    run_script(
        """
        import fcntl, struct, threading, time, mpqueue
        q = Queue(path)
        meta = os.open(os.path.join(path, "meta"), os.O_RDWR)
        open_lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 1 << 61, 1, 0)
        fcntl.fcntl(meta, fcntl.F_OFD_SETLK, open_lock)
        if (child := os.fork()) == 0:
            threading.Thread(target=q.put, args=(b"a",)).start()
            message = ""
            while "another thread" not in message:
                start = time.monotonic()
                try:
                    q.put_nowait(b"b")
                except mpqueue.LockTimeout as error:
                    message = str(error)
                if path not in message or time.monotonic() - start < 0.25:
                    os._exit(1)
                time.sleep(0.002)  # Poll, so that the other thread gets a turn.
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        os.close(meta)
        q.close()
        """
    )
