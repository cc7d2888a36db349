"""An import can be repeated after a signal, or after an item was dead-lettered or refused."""

import re
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import RunPython
from forked_cli import run_cli


@pytest.mark.extended
@pytest.mark.parametrize("key", [None, "order-17"])
def test_a_dead_letter_is_imported_again_only_if_it_has_a_key(spool: Path, key: str | None) -> None:
    with mpqueue.Queue(spool, key_window=10) as source:
        source.put(b"job", key=key)
    data, target = run_cli("export", spool).stdout, spool.with_name("target")
    assert run_cli("import", target, stdin=data).returncode == 0
    with mpqueue.Queue(target) as q, q.consumer() as consumer:
        consumer.reserve().dead_letter()
        assert run_cli("import", target, stdin=data).returncode == 0
        assert len(q) == (key is not None)


@pytest.mark.each_value
@pytest.mark.parametrize("removal", ["dead_letter", "purge", "ack"])
def test_the_key_of_a_returned_item_is_released_like_any_other(spool: Path, removal: str) -> None:
    with mpqueue.Queue(spool, key_window=10) as q:
        q.put_many([b"done", b"job"], keys=["done", "job"])
        assert run_cli("get", spool).returncode == 0
        data = run_cli("get", spool, "--jsonl").stdout
        assert run_cli("import", spool, stdin=data).returncode == 0
        if removal == "purge":
            q.purge()
        else:
            with q.consumer() as consumer:
                getattr(consumer.reserve(), removal)()
    with mpqueue.Queue(spool) as q:
        q.put_many([b"done", b"job"], keys=["done", "job"])
        with q.consumer() as consumer:
            bodies = [item.body for item in consumer.drain(ack="on_read")]
    assert bodies == ([] if removal == "ack" else [b"job"])


@pytest.mark.extended
@pytest.mark.parametrize("crash", ["kill", "reboot", "reboot after a checkpoint"])
def test_a_returned_dead_letter_can_be_put_again_after_a_crash(
    spool: Path, run_python: RunPython, crash: str
) -> None:
    script = """
        import os, sys, mpqueue
        consumer = mpqueue.Queue(sys.argv[1]).consumer()
        consumer.reserve().dead_letter()
        if "checkpoint" in sys.argv[2]:
            consumer.checkpoint()
        os._exit(0)
    """
    with mpqueue.Queue(spool, key_window=10) as q:
        q.put(b"job", key="job")
    data = run_cli("get", spool, "--jsonl").stdout
    assert run_cli("import", spool, stdin=data).returncode == 0
    run_python(script, spool, crash)
    if crash != "kill":
        (spool / "control").unlink()
    with mpqueue.Queue(spool) as q:
        q.put(b"job", key="job")
        assert len(q) == 1


def test_the_remedy_for_an_oversized_item_is_to_raise_the_limit(spool: Path) -> None:
    with mpqueue.Queue(spool) as source:
        source.put_many([b"small", bytes(200)])
    data, target = run_cli("export", spool).stdout, spool.with_name("target")
    mpqueue.Queue(target, max_item=100, key_window=10).close()
    stderr = run_cli("import", target, stdin=data).stderr
    assert b"item 2 is too large; raise the queue's limit with `mpqueue set`, and then" in stderr
    assert run_cli("set", target, "max_item=200").returncode == 0
    assert b"1 item was put, 1 already imported" in run_cli("import", target, stdin=data).stderr


_SIGNAL_DURING_PUT = """
import signal, sys, mpqueue
from mpqueue.cli import main

def claim(*args, original=mpqueue.Queue._claim):
    seq, ticket = original(*args)
    if seq == int(sys.argv[2]):
        signal.raise_signal(signal.SIGTERM)
    return seq, ticket

mpqueue.Queue._claim = claim
sys.exit(main(["import", sys.argv[1]]))
"""


@pytest.mark.extended
@pytest.mark.parametrize("seq", [1, 2])
def test_a_signal_during_a_put_does_not_duplicate_the_item(spool: Path, seq: int) -> None:
    bodies = [b"a", b"b", b"c"]
    with mpqueue.Queue(spool) as source:
        source.put_many(bodies)
    data, target = run_cli("export", spool).stdout, spool.with_name("target")
    mpqueue.Queue(target).close()
    command = [sys.executable, "-c", _SIGNAL_DURING_PUT, str(target), str(seq)]
    stopped = forked.run(command, input=data, capture_output=True)
    assert stopped.returncode == 143
    (skip,) = re.findall(r"--skip (\d+:\w+)", stopped.stderr.decode())
    assert run_cli("import", target, "--skip", skip, stdin=data).returncode == 0
    with mpqueue.inspect(target) as view:
        assert [record.body for record in view.items()] == bodies


@pytest.mark.parametrize(("acked", "refilled"), [(0, 3), (2, 3), (3, 0)])
def test_an_import_restarts_only_if_a_purge_discarded_items(
    spool: Path, acked: int, refilled: int
) -> None:
    with mpqueue.Queue(spool) as source:
        source.put_many([b"1", b"2", b"3"])
    data, target = run_cli("export", spool).stdout, spool.with_name("target")
    assert run_cli("import", target, stdin=data).returncode == 0
    with mpqueue.Queue(target) as q, q.consumer() as consumer:
        for _ in range(acked):
            consumer.reserve().ack()
        q.purge()
        stderr = run_cli("import", target, stdin=data).stderr
        assert (len(q), b"3 already imported" in stderr) == (refilled, not refilled)
