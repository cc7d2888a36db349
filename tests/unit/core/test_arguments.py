"""Every API call rejects an invalid argument with an explanatory error.

Calls that take a number, timeout or size are given NaN, negative, huge and wrongly typed values.
Each must succeed or raise ValueError or TypeError, and the queue must remain usable.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue

NAN, INF = float("nan"), float("inf")
EDGE_VALUES: list[object] = [
    *(-1, -(2**63), -(2**70), -0.5, -INF, NAN),
    *(0, 1, True, 2**31, 2**32, 2**63 - 1, 2**63, 2**64 - 1, 2**64, 2**70, 10**400, 1e300, INF),
    *("1", b"1", [], (), object(), 1j, None),
]

# These calls must not block. An item is always ready, and waits that cannot finish are skipped.
Call = Callable[[mpqueue.Queue, mpqueue.Consumer, Any], object]
CALLS: dict[str, Call] = {
    "put(timeout)": lambda q, c, x: q.put(b"x", timeout=x),
    "put(block)": lambda q, c, x: q.put(b"x", block=bool(x)),
    "put_many(timeout)": lambda q, c, x: q.put_many([b"x"], timeout=x),
    "put_many(atomic=False)": lambda q, c, x: q.put_many([b"x"], atomic=False, timeout=x),
    "batch(timeout)": lambda q, c, x: q.batch(timeout=x),
    "join(timeout)": lambda q, c, x: q.join(x) if x is not None and not x > 0 else None,
    "get(timeout)": lambda q, c, x: _ack_all(c.reserve(x)),
    "reserve": lambda q, c, x: _ack_all(c.reserve(x)),
    "take": lambda q, c, x: c.take(x),
    "wait": lambda q, c, x: c.wait(x),
    "reserve_many(n)": lambda q, c, x: _ack_all(*c.reserve_many(x, timeout=0)),
    "reserve_many(max_bytes)": lambda q, c, x: _ack_all(*c.reserve_many(1, max_bytes=x)),
    "reserve_many(linger)": lambda q, c, x: _ack_all(*c.reserve_many(1, linger=x)),
    "reserve_many(timeout)": lambda q, c, x: _ack_all(*c.reserve_many(1, timeout=x)),
    "discard_until": lambda q, c, x: c._discard_until(x),
    "consumer(wait)": lambda q, c, x: (
        _try_second_consumer(q, x) if x is None or not x > 0 else None
    ),
    "inspect.items": lambda q, c, x: list(mpqueue.inspect(q.path).items(x)),
}
OPTIONS = tuple(name for name in mpqueue.Options.__annotations__ if name != "durability")


def _ack_all(*items: mpqueue.Item | None) -> None:
    for item in items:
        if item is not None:
            item.ack()


def _try_second_consumer(q: mpqueue.Queue, wait: Any) -> None:
    with contextlib.suppress(mpqueue.ConsumerBusy):
        q.consumer(wait=wait)


def _argument_error(call: Callable[[], object]) -> BaseException | None:
    """Return the ValueError or TypeError that `call` raises, or None. It must have a message."""
    raised: BaseException | None = None
    try:
        call()
    except (ValueError, TypeError) as error:
        raised = error
    assert raised is None or str(raised)
    return raised


@pytest.mark.extended
@pytest.mark.parametrize("name", CALLS)
def test_edge_values_are_accepted_or_rejected_cleanly(open_queue: OpenQueue, name: str) -> None:
    q = open_queue(durability="none")
    with q.consumer() as c:
        for value in EDGE_VALUES:
            q.put(b"first")
            raised = _argument_error(lambda value=value: CALLS[name](q, c, value))
            number = isinstance(value, (int, float))
            if number and not value >= 0 and name not in ("put(block)", "inspect.items"):
                assert raised is not None, value
        assert q.put(b"on") == q.stats().next_seq - 1
        _ack_all(*c.reserve_many(1000, timeout=0))


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize("place", ["creation", "change"])
def test_error_for_an_invalid_option_names_the_option(
    open_queue: OpenQueue, tmp_path: Path, name: str, place: str
) -> None:
    q = open_queue()
    for number, value in enumerate(
        [*EDGE_VALUES, 0o1000, 4096, (), (-1.0,), (NAN,), ("a",), "group"]
    ):
        path = tmp_path / f"q{number}"

        def apply_option(value: object = value, path: Path = path) -> None:
            if place == "change":
                q.set_options(**{name: value})
            else:
                mpqueue.Queue(path, **{name: value}).close()
                mpqueue.destroy(path)

        raised = _argument_error(apply_option)
        if isinstance(value, (int, float)) and not value >= 0:
            assert raised is not None
            assert name in str(raised)
        assert not path.exists(), (value, raised)


def test_zero_does_not_mean_unlimited(spool: Path) -> None:
    """The file format stores "no limit" as 0, which is not what a caller means by 0."""
    for name in ("capacity", "max_bytes"):
        with pytest.raises(ValueError, match=name):
            mpqueue.Queue(spool, **{name: 0})
    with pytest.raises(ValueError, match="interval is 0: it must be above 0"):
        mpqueue.Queue(spool, interval=0)
    assert not spool.exists()


@pytest.mark.parametrize("empty", ["", b""])
def test_an_empty_path_is_not_the_current_directory(
    empty: str | bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for call in (mpqueue.Queue, mpqueue.destroy, mpqueue.inspect, mpqueue.repair):
        with pytest.raises(ValueError, match="path must not be empty"):
            call(empty)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("path", [None, 5, 1.5, [], "nul\0byte", b"nul\0byte"])
def test_invalid_paths_are_rejected(path: Any) -> None:
    for call in (mpqueue.Queue, mpqueue.destroy, mpqueue.inspect, mpqueue.repair):
        with pytest.raises((TypeError, ValueError)):
            call(path)


@pytest.mark.parametrize("wrong", [5, "print", b"", []])
def test_on_loss_must_be_callable(open_queue: OpenQueue, wrong: Any) -> None:
    q = open_queue()
    with pytest.raises(TypeError, match="on_loss"):
        q.consumer(on_loss=wrong)
    with pytest.raises(TypeError, match="on_loss"):
        mpqueue.Queue(q.path, on_loss=wrong)
    with q.consumer() as c, pytest.raises(TypeError, match="on_loss"):
        c.on_loss = wrong


def test_option_names_must_be_str(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, pytest.raises(TypeError, match="name must be a str, not"):
        q._set_options({1: 2})  # type: ignore[dict-item]
