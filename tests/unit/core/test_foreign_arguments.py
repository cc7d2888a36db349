"""An argument that was written for another queue library is refused with the right advice."""

import inspect
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.aio import AsyncQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["Queue", "StoreQueue"])
def create(request: pytest.FixtureRequest, spool: Path) -> partial[Any]:
    if request.param == "Queue":
        return partial(mpqueue.Queue, spool)
    return partial(StoreQueue, MemoryStore())


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("maxsize", "capacity=N"),
        ("max_size", "capacity=N"),
        ("maxlen", "capacity=N"),
        ("serializer", "codec="),
        ("auto_commit", "auto_ack=True"),
        ("autosave", "auto_ack=True"),
        ("multithreading", "omit it"),
        ("timeout", r"put\(\) or get\(\)"),
    ],
)
def test_a_foreign_keyword(create: Callable[..., Any], spool: Path, name: str, advice: str) -> None:
    with pytest.raises(TypeError, match=f"has no option '{name}'.*{advice}"):
        create(**{name: 10})
    assert not spool.exists()


def test_a_positional_limit(create: partial[Any]) -> None:
    for call in partial(create, 10), partial(create.func, 10), partial(create.func, maxsize=10):
        with pytest.raises(TypeError, match="capacity=N"):
            call()


def test_the_options_of_an_async_queue_belong_to_its_queue(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        for arguments, keywords in ((10,), {}), ((), {"maxsize": 1}), ((queue,), {"maxsize": 1}):
            with pytest.raises(TypeError, match=r"capacity=N.*AsyncQueue\(mpqueue.Queue\("):
                AsyncQueue(*arguments, **keywords)


def test_set_options(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, pytest.raises(TypeError, match="capacity=N"):
        queue.set_options(maxsize=10)


def test_other_mistakes_and_the_signature_are_unchanged(create: partial[Any]) -> None:
    assert "capacity" in inspect.signature(create).parameters
    with pytest.raises(TypeError, match="unexpected keyword argument 'capacty'"):
        create(capacty=10)
