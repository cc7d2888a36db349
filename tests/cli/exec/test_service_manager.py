"""Goal: a service manager learns from `exec` and `logd` when they are ready, alive and ending.

Method: a socket in the place of systemd's; what it hears. The units are tried with systemd itself
where it can run (`tests/cli/exec/test_shell_page.py` reads them).
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from exec_rig import Gate, Rig, gate, rig

__all__ = ["gate", "rig"]


@pytest.fixture(params=["file", "abstract"])
def ear(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[socket.socket]:
    """Hears what is said to the manager."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ear:
        file = str(tmp_path / "notify")
        ear.bind(file if request.param == "file" else "\0" + file)
        yield ear


def _environment(ear: socket.socket, watchdog_s: float = 0, pid: str = "") -> dict[str, str]:
    name = ear.getsockname()
    address = name if isinstance(name, str) else "@" + name[1:].decode()
    found = {**os.environ, "NOTIFY_SOCKET": address}
    if watchdog_s:
        found["WATCHDOG_USEC"] = str(int(watchdog_s * 1e6))
    return {**found, **({"WATCHDOG_PID": pid} if pid else {})}


def _heard(ear: socket.socket) -> list[str]:
    return ear.recv(4096).decode().splitlines()


def test_exec_is_ready_alive_and_ending(rig: Rig, gate: Gate, ear: socket.socket) -> None:
    rig.q.put(b"x")
    command = ["sh", "-c", f"env >env; {gate.command[-1]}"]
    process = rig.start("--", *command, env=_environment(ear, watchdog_s=0.02))
    assert _heard(ear) == ["READY=1"]
    assert _heard(ear)[-1] == "STATUS=0 done, 0 failed attempts, 0 dead letters"
    gate.arrival()
    for _ in range(3):  # also while it has nothing to do but to wait for its command
        assert _heard(ear) == ["WATCHDOG=1"]
    assert not [line for line in rig.lines("env") if line.startswith(("NOTIFY_", "WATCHDOG_"))]
    process.terminate()
    while (heard := _heard(ear)) != ["STOPPING=1"]:
        assert heard[0] == "WATCHDOG=1"
    gate.let_go()
    assert process.wait() == 143


def test_the_status_is_that_of_now_without_a_watchdog_too(rig: Rig, ear: socket.socket) -> None:
    """It came with the signs of life alone: half a minute late, or never."""
    process = rig.start("--", "true", env=_environment(ear))
    assert _heard(ear) == ["READY=1"]
    assert _heard(ear) == ["STATUS=0 done, 0 failed attempts, 0 dead letters"]
    rig.q.put_many([b"x"] * 20)
    told = []
    while not told or not told[-1].startswith("STATUS=20 done"):
        told += _heard(ear)
    assert len(told) <= 20, "not each time"
    rig.q.seal()
    assert process.wait() == 0


def test_it_is_not_ready_before_it_has_the_role(rig: Rig, ear: socket.socket) -> None:
    rig.q.seal()
    ear.setblocking(False)
    with rig.q.consumer():
        rig.run("--", "true", code=4, env=_environment(ear))
        with pytest.raises(BlockingIOError):
            _heard(ear)
    rig.run("--", "true", env=_environment(ear, watchdog_s=0.001, pid="1"))
    heard = [_heard(ear) for _ in range(3)]
    assert [each[0].partition("=")[0] for each in heard] == ["READY", "STATUS", "STOPPING"]


def test_a_manager_that_has_gone_is_no_error(rig: Rig) -> None:
    rig.q.put(b"x")
    rig.run("--", "true", env={**os.environ, "NOTIFY_SOCKET": str(rig.where / "none")})
    assert len(rig.q) == 0


def test_logd_is_ready_and_alive(rig: Rig, ear: socket.socket) -> None:
    words = [sys.executable, "-P", "-m", "mpqueue", "logd", rig.q.path]
    process = subprocess.Popen(
        [*words, "--file", str(rig.where / "log")], env=_environment(ear, watchdog_s=0.02)
    )
    try:
        assert [_heard(ear) for _ in range(3)] == [["READY=1"], ["WATCHDOG=1"], ["WATCHDOG=1"]]
        with mpqueue.Queue(rig.q.path) as q:
            q.seal()
        assert process.wait() == 0
    finally:
        process.kill()
        process.wait()
