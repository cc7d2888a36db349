"""`exec` and `logd` report their state to a service manager with the sd_notify protocol.

A test socket replaces systemd's. See test_shell_howto.py and test_systemd.py for the unit files.
"""

import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import forked
import mpqueue
from exec_rig import Barrier, Rig, barrier, rig

__all__ = ["barrier", "rig"]


@pytest.fixture(params=["file", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[socket.socket]:
    """Provide a socket that receives the notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        file = str(tmp_path / "notify")
        manager.bind(file if request.param == "file" else "\0" + file)
        yield manager


def _environment(manager: socket.socket, watchdog_s: float = 0, pid: str = "") -> dict[str, str]:
    name = manager.getsockname()
    address = name if isinstance(name, str) else "@" + name[1:].decode()
    found = {**os.environ, "NOTIFY_SOCKET": address}
    if watchdog_s:
        found["WATCHDOG_USEC"] = str(int(watchdog_s * 1e6))
    return {**found, **({"WATCHDOG_PID": pid} if pid else {})}


def _receive(manager: socket.socket) -> list[str]:
    return manager.recv(4096).decode().splitlines()


def test_exec_sends_ready_watchdog_and_stopping(
    rig: Rig, barrier: Barrier, manager: socket.socket
) -> None:
    rig.q.put(b"x")
    command = ["sh", "-c", f"env >env; {barrier.command[-1]}"]
    process = rig.start("--", *command, env=_environment(manager, watchdog_s=0.02))
    assert _receive(manager) == ["READY=1"]
    assert _receive(manager)[-1] == "STATUS=0 done, 0 failed attempts, 0 dead letters"
    barrier.arrival()
    for _ in range(3):  # Watchdog pings continue while the worker waits for its command.
        assert _receive(manager) == ["WATCHDOG=1"]
    assert not [line for line in rig.lines("env") if line.startswith(("NOTIFY_", "WATCHDOG_"))]
    process.terminate()
    while (received := _receive(manager)) != ["STOPPING=1"]:
        assert received[0] == "WATCHDOG=1"
    barrier.release()
    assert process.wait() == 143


@pytest.mark.extended
def test_status_is_updated_without_a_watchdog(rig: Rig, manager: socket.socket) -> None:
    process = rig.start("--", "true", env=_environment(manager))
    assert _receive(manager) == ["READY=1"]
    assert _receive(manager) == ["STATUS=0 done, 0 failed attempts, 0 dead letters"]
    rig.q.put_many([b"x"] * 20)
    updates = []
    while not updates or not updates[-1].startswith("STATUS=20 done"):
        updates += _receive(manager)
    assert len(updates) <= 20, "too many status updates"
    rig.q.seal()
    assert process.wait() == 0


@pytest.mark.extended
def test_ready_is_sent_only_after_acquiring_the_consumer_role(
    rig: Rig, manager: socket.socket
) -> None:
    rig.q.seal()
    manager.setblocking(False)
    with rig.q.consumer():
        rig.run("--", "true", code=4, env=_environment(manager))
        with pytest.raises(BlockingIOError):
            _receive(manager)
    rig.run("--", "true", env=_environment(manager, watchdog_s=0.001, pid="1"))
    received = [_receive(manager) for _ in range(3)]
    assert [each[0].partition("=")[0] for each in received] == ["READY", "STATUS", "STOPPING"]


def test_missing_notification_socket_is_tolerated(rig: Rig) -> None:
    rig.q.put(b"x")
    rig.run("--", "true", env={**os.environ, "NOTIFY_SOCKET": str(rig.where / "none")})
    assert len(rig.q) == 0


def test_logd_sends_ready_and_watchdog(rig: Rig, manager: socket.socket) -> None:
    args = [sys.executable, "-P", "-m", "mpqueue", "logd", rig.q.path]
    process = forked.Popen(
        [*args, "--file", str(rig.where / "log")], env=_environment(manager, watchdog_s=0.02)
    )
    try:
        assert [_receive(manager) for _ in range(3)] == [
            ["READY=1"],
            ["WATCHDOG=1"],
            ["WATCHDOG=1"],
        ]
        with mpqueue.Queue(rig.q.path) as q:
            q.seal()
        assert process.wait() == 0
    finally:
        process.kill()
        process.wait()
