"""Each run retries an unavailable sink for as long as `retry_timeout` specifies."""

import socket
from itertools import pairwise
from unittest import mock

import pytest

from conftest import OpenQueue
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkUnavailable
from test_copied_queues import Offsets


@pytest.mark.parametrize("backoff", [5, 29])
def test_each_run_retries_until_its_own_deadline(open_queue: OpenQueue, backoff: int) -> None:
    pauses: list[float] = []
    clock = mock.Mock(monotonic=lambda: sum(pauses), sleep=pauses.append)
    forwarder = Forwarder(open_queue(), Offsets(), retry_timeout=30, on_warning=lambda text: None)
    with (
        mock.patch("mpqueue.forward.forwarder.time", clock),
        mock.patch("mpqueue._util.backoff.Backoff.next", return_value=backoff),
        mock.patch.object(Offsets, "open", side_effect=SinkUnavailable("down")),
    ):
        for elapsed in 30, 60:
            with pytest.raises(SinkUnavailable):
                forwarder.run(once=True)
            assert sum(pauses) == elapsed


def test_heartbeats_continue_during_a_backoff(open_queue: OpenQueue) -> None:
    pauses, beats = [], [0]
    clock = mock.Mock(monotonic=lambda: sum(pauses), sleep=pauses.append)
    forwarder = Forwarder(open_queue(), Offsets(), retry_timeout=30, on_warning=lambda text: None)
    with (
        mock.patch("mpqueue.forward.forwarder.time", clock),
        mock.patch("mpqueue._util.backoff.Backoff.next", return_value=29),
        mock.patch.object(Offsets, "open", side_effect=SinkUnavailable("down")),
        pytest.raises(SinkUnavailable),
    ):
        forwarder.run(heartbeat=lambda: beats.append(sum(pauses)), interval=10)
    assert beats[-1] == 30
    assert all(later - earlier <= 10 for earlier, later in pairwise(beats))


def test_the_watchdog_is_notified_during_a_connection_attempt(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(*_: object) -> None:
        received.extend(systemd.recv(100) for _ in range(3))
        systemd.close()
        raise SinkUnavailable("down")

    q, received = open_queue(), list[bytes]()
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{q.uuid}")
    monkeypatch.setenv("WATCHDOG_USEC", "40000")
    monkeypatch.setattr("mpqueue.forward.exec.Command.open", connect)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{q.uuid}")
        systemd.settimeout(30)
        assert main(["forward", str(q.path), "exec:cat"]) == 74
    assert received == [b"WATCHDOG=1"] * 3
