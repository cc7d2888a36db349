"""The subprocesses of a job end with the job, unless they have started a new session."""

import logging
import os
import signal
import socket
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import pytest

from mpqueue._pool import completion
from pool_rig import Rig
from pool_rig import rig as rig

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.mark.extended
@pytest.mark.parametrize("group", [None, 0])
def test_a_crash_does_not_destroy_the_work_of_an_acked_job(
    rig: Rig, tmp_path: Path, group: int | None
) -> None:
    def handle(value: Any) -> None:
        if value[2] == "crash":
            os._exit(1)
        Popen("sleep 0.2; touch result", shell=True, cwd=tmp_path, process_group=group)

    rig.put("convert", "crash")
    assert rig.run(handle, processes=1, start_method="fork", max_attempts=1).done == 1
    assert (tmp_path / "result").exists()


def test_only_an_abandoned_process_causes_a_warning(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept: list[object] = []

    def handle(value: Any) -> None:
        logging.basicConfig(filename=tmp_path / f"{value[2]}.log", force=True)
        until_exit, _ = os.pipe()  # The pipe closes when the worker exits.
        match value[2]:
            case "abandoned":
                Popen("cat", stdin=until_exit)
            case "kept":
                kept.append(Popen("cat", stdin=until_exit))
            case "pipe":
                kept.append(Popen("cat", stdin=PIPE).stdin)
            case "detached":
                Popen("cat", stdin=until_exit, start_new_session=True)

    monkeypatch.setattr(completion, "TASK_WAIT_SECONDS", 0.01)
    rig.put("abandoned", "kept", "pipe", "detached", "none")
    assert rig.run(handle, processes=1, start_method="fork").done == 5
    warned = [log.stem for log in tmp_path.glob("*.log") if "subprocess.run()" in log.read_text()]
    assert warned == ["abandoned"]


def test_the_end_of_the_grace_period_spares_only_detached_processes(rig: Rig) -> None:
    (attached, first), (detached, second) = socket.socketpair(), socket.socketpair()

    def handle(value: Any) -> None:
        processes = [
            Popen("cat", stdin=first, stdout=first, process_group=0),
            Popen("cat", stdin=second, stdout=second, start_new_session=True),
        ]
        os.kill(os.getppid(), signal.SIGTERM)
        processes[0].wait()

    rig.put("convert")
    with attached, detached:
        with first, second, pytest.raises(SystemExit, match="143"):
            rig.run(handle, processes=1, start_method="fork", grace=0)
        detached.send(b"x")
        assert (attached.recv(1), detached.recv(1)) == (b"", b"x")
