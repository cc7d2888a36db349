"""Whichever messages a new NATS leader lacks, a successful run restores or counts each item.

A single server imitates a cluster. Losses follow each other, so they also affect earlier repairs.
"""

import contextlib
import itertools
import tempfile
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import mpqueue
from brokers import Nats
from mpqueue._core.forward_state import StateFile
from mpqueue.forward import Forwarder, Record, SinkRefused, history, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_removals import clustered, create_stream, server

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "server"]  # fixtures


class Step(NamedTuple):
    """A change of leader, followed by a run of the forwarder."""

    oldest: int = 0  # The number of oldest messages that the new leader lacks.
    others: frozenset[int] = frozenset()  # The indexes of the other messages that it lacks.
    new: int = 0  # The number of items that are put before the run.
    crash: int = 0  # The forwarder crashes after this many writes, unless the value is 0.


class Crash(Exception):
    pass


COUNTS = st.integers(0, 3)
STEPS = st.builds(Step, COUNTS, st.frozensets(st.integers(0, 7), max_size=2), COUNTS, COUNTS)
RETAINED: dict[str, Any] = {"retention": "limits", "batch": 512, "deleted": ()}


async def stored_numbers(js: Any) -> list[int]:
    info = await js._api_request("$JS.API.STREAM.INFO.mpq", b'{"deleted_details": true}')
    numbers = range(max(1, info["state"]["first_seq"]), info["state"]["last_seq"] + 1)
    return [seq for seq in numbers if seq not in info["state"].get("deleted", ())]


def stored_bodies(server: Nats) -> Any:
    async def read(js: Any) -> set[bytes]:
        return {(await js.get_msg("mpq", seq)).data for seq in await stored_numbers(js)}

    return server.call(read, timeout=60)


def lose(server: Nats, oldest: int, others: frozenset[int]) -> None:
    async def remove(js: Any) -> None:
        for index, seq in enumerate(await stored_numbers(js)):
            if index < oldest or index in others:
                await js.delete_msg("mpq", seq)

    server.call(remove, timeout=60)


def forward(server: Nats, q: mpqueue.Queue, batch: int, crash: int, strict: bool = True) -> None:
    """Run the forwarder, and choose to resend if it asks."""

    def confirm(*arguments: Any, **options: Any) -> None:
        if next(writes) == crash:
            raise Crash
        original(*arguments, **options)

    writes, original = itertools.count(1), Reconciler.confirm
    make = partial(Forwarder, q, batch=batch, retry_timeout=0, strict=strict)
    with mock.patch.object(Reconciler, "confirm", confirm):
        try:
            make(open_sink(server.url)).run(once=True)
        except SinkRefused:
            make(open_sink(server.url), acked="resend").run(once=True)


@pytest.mark.usefixtures("clustered")
@settings(max_examples=15, suppress_health_check=list(HealthCheck))
@given(
    retention=st.sampled_from(["limits", "workqueue"]),
    batch=st.sampled_from([512, 2]),
    steps=st.lists(STEPS, min_size=2, max_size=4),
    deleted=st.just(frozenset()) | st.frozensets(st.integers(0, 9), min_size=3),
)
@example(**RETAINED, steps=[Step(2), Step(3)])
@example(**RETAINED, steps=[Step(2, new=1), Step(3)])
@example(**RETAINED, steps=[Step(2, frozenset({3, 4}), crash=2), Step(1)])
@example(**RETAINED, steps=[Step(0, frozenset({4}), crash=1), Step(3), Step(1), Step(1)])
@example(
    **RETAINED | {"deleted": range(5)}, steps=[Step(0, frozenset({1})), Step(0, frozenset({2}))]
)
def test_every_loss_at_a_change_of_leader_is_repaired_or_counted(
    server: Nats, retention: str, batch: int, steps: list[Step], deleted: Collection[int]
) -> None:
    """`deleted` has the items that the queue can no longer provide once they are acked."""

    def missing_records(*arguments: Any) -> Iterator[Record]:
        return (each for each in original(*arguments) if int(each.body) not in deleted)

    original = history.missing_records
    with contextlib.ExitStack() as stack:
        path = stack.enter_context(tempfile.TemporaryDirectory()) + "/spool"
        stack.callback(mpqueue.destroy, path)
        q = stack.enter_context(mpqueue.Queue(path))
        ids = stack.enter_context(mock.patch("mpqueue.forward.nats.servers.Servers.ids", [*"abc"]))
        stack.enter_context(mock.patch.object(history, "missing_records", missing_records))
        create_stream(server, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
        stack.callback(server.call, lambda js: js.delete_stream("mpq"))
        total = 0
        for step in Step(new=5), *steps, Step():
            lose(server, step.oldest, step.others)
            ids[0] += "'"
            q.put_many([b"%d" % number for number in range(total, total + step.new)])
            total += step.new
            with contextlib.suppress(Crash):
                forward(server, q, batch, step.crash, strict=not deleted)
                missing = set(range(total)).difference(map(int, stored_bodies(server)))
                assert missing.issubset(deleted)
                with contextlib.closing(StateFile(q)) as file:
                    assert file.state.lost == len(missing)
