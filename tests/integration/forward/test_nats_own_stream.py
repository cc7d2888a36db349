"""A queue can move to a NATS stream that stores only its own subject."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, run_server
from forward_rig import forward_once as forward_once


@pytest.fixture
def server() -> Iterator[Nats]:
    """Provide a server that no other test uses, because these tests replace its streams."""
    yield from run_server("nats")


def count_messages(server: Nats, stream: str) -> int:
    return server.call(lambda js: js.stream_info(stream)).state.messages


def test_the_documented_move_neither_resends_nor_loses_items(
    server: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    (q := open_queue()).put_many([b"old"] * 3)
    forward_once(server.url, "--create", "--name=jobs")
    shared = server.call(lambda js: js.stream_info("mpq")).config
    server.call(lambda js: js.update_stream(shared, subjects=["mpq.jobs.>"]))
    server.call(lambda js: js.add_stream(name="own", subjects=[f"mpq.jobs2.{q.uuid}"]))
    q.put_many([b"new"] * 2)
    forward_once(server.url, "--name=jobs2", "--acked=skip")
    assert (count_messages(server, "mpq"), count_messages(server, "own")) == (3, 2)
    server.call(lambda js: js.delete_stream("mpq"))
    assert "jobs" in forward_once(server.url, code=74)
    text = forward_once(server.url, "--acked=resend", code=74)
    assert ("resend applies" in text, "--acked skip" in text) == (False, True)


@pytest.mark.parametrize("options", [[], ["--create"]])
def test_a_restored_queue_needs_no_stream_for_its_former_uuid_at_a_new_address(
    server: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, options: list
) -> None:
    (q := open_queue()).put_many([b"old"] * 3)
    forward_once(f"exec:cat >>{tmp_path}/out")
    mpqueue.backup(q.path, copy := tmp_path / "copy")
    with mpqueue.Queue(copy) as restored:
        restored.put_many([b"new"] * 2)
        server.call(lambda js: js.add_stream(name="own", subjects=[f"mpq.*.{restored.uuid}"]))
    forward_once(server.url, *options, path=copy, code=7)
    forward_once(server.url, *options, "--acked=skip", path=copy)
    assert count_messages(server, "own") == 2


def test_create_names_the_remedy_if_the_shared_stream_lacks_the_subject(
    server: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    (q := open_queue()).put(b"item")
    server.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.other.>"]))
    text = forward_once(server.url, "--create", "--name=jobs", code=7)
    assert f"add the subject mpq.jobs.{q.uuid}" in text
    assert len(q) == 1
