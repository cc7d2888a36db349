"""A failure before a plain task_done() dead-letters the failed item, and no other if it is known.

In each test, the main thread holds one item while another thread gets the second item and fails.
"""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from conftest import OpenQueue


def fail(*_: object) -> None:
    raise OSError


def plain(q: Any, _: list[Any]) -> None:
    while (job := q.get()) is not None:
        try:
            fail(job)
        finally:
            q.task_done()


def unpacked(q: Any, _: list[Any]) -> None:
    for job in iter(q.get, None):
        name, number = job
        text = json.dumps(name)
        with ExitStack() as stack:
            stack.callback(q.task_done)
            fail(
                "prefix" if number else "",
                text,
            )


def raising(q: Any, _: list[Any]) -> None:
    try:
        job = q.get()
        if job[1]:
            raise OSError
    finally:
        q.task_done()


def comprehensions(q: Any, _: list[Any]) -> None:
    job = q.get()
    try:
        parts = [
            str(part)  # Python inlines a comprehension, including its assignments.
            for part in job
        ]
        fail(
            parts,
            [str(number) for number in range(2)],
        )
    finally:
        q.task_done()


def translated(q: Any, _: list[Any]) -> None:
    job = q.get()
    try:
        int(job[0])
    except ValueError as error:
        raise OSError from error
    finally:
        q.task_done()


def in_helper(q: Any, _: list[Any]) -> None:
    def handle(job: Any) -> None:
        try:
            fail(job)
        finally:
            q.task_done()

    handle(q.get())


def in_context_manager(q: Any, _: list[Any]) -> None:
    @contextmanager
    def next_job() -> Iterator[Any]:
        job = q.get()
        try:
            yield job
        finally:
            q.task_done()

    with next_job() as job:
        fail(job)


def exchanged(q: Any, shared: list[Any]) -> None:
    try:
        job = q.get()
        shared.append(job)
        job = shared.pop(0)
        fail(job)
    finally:
        q.task_done()


def exchanged_and_raising(q: Any, shared: list[Any]) -> None:
    job = q.get()
    shared.append(job)
    oldest = shared.pop(0)
    try:
        if oldest:
            raise OSError
    finally:
        q.task_done()


def raising_for_another(q: Any, shared: list[Any]) -> None:
    shared.append(q.get())
    try:
        if shared.pop(0):
            raise OSError
    finally:
        q.task_done()


def whole_batch(q: Any, shared: list[Any]) -> None:
    shared.append(q.get())
    try:
        fail(shared)
    finally:
        q.task_done()


def dead_after(work: Any, open_queue: OpenQueue, in_advance: bool = False) -> list[str]:
    q = open_queue(codec="json")
    q.put_many([["first", 1], ["second", 2]])
    shared = [q.get()]
    with ThreadPoolExecutor(1) as thread:
        if in_advance:
            thread.submit(q.get).result()
        assert isinstance(thread.submit(work, q, shared).exception(), OSError)
    q.task_done()
    assert len(q) == 0
    return [q.dead.value(letter)[0] for letter in q.dead]


@pytest.mark.parametrize(
    "work", [plain, unpacked, raising, comprehensions, translated, in_helper, in_context_manager]
)
def test_a_failure_on_the_own_value_affects_only_that_item(
    open_queue: OpenQueue, work: Any
) -> None:
    assert dead_after(work, open_queue) == ["second"]


@pytest.mark.parametrize(
    "work", [exchanged, exchanged_and_raising, raising_for_another, whole_batch]
)
def test_a_failure_on_a_shared_value_affects_every_item(open_queue: OpenQueue, work: Any) -> None:
    assert dead_after(work, open_queue) == ["first", "second"]


def test_an_executor_need_not_process_the_item_that_it_got(open_queue: OpenQueue) -> None:
    def process(q: Any, shared: list[Any]) -> None:
        try:
            fail(shared[0])
        finally:
            q.task_done()

    assert dead_after(process, open_queue, in_advance=True) == ["first", "second"]
