"""An import can be repeated after an item was dead-lettered or refused."""

from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli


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


def test_the_remedy_for_an_oversized_item_is_to_raise_the_limit(spool: Path) -> None:
    with mpqueue.Queue(spool) as source:
        source.put_many([b"small", bytes(200)])
    data, target = run_cli("export", spool).stdout, spool.with_name("target")
    mpqueue.Queue(target, max_item=100, key_window=10).close()
    stderr = run_cli("import", target, stdin=data).stderr
    assert b"item 2 is too large; raise the queue's limit with `mpqueue set`, and then" in stderr
    assert run_cli("set", target, "max_item=200").returncode == 0
    assert b"1 item was put, 1 already imported" in run_cli("import", target, stdin=data).stderr
