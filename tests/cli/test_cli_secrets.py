"""No subcommand prints a secret that was passed in the wrong place."""

import contextlib
import os
import shlex
from pathlib import Path

import pytest

from mpqueue.cli import SUBCOMMANDS, main

URL = "redis://u:hunter2@h"
LINES = [
    *(f"{name} {URL}" for name in SUBCOMMANDS),
    *(f"{start} {URL}" for start in ("backup q", "set q", "work q", "logd q --file", "top q")),
    *(f"relay q --sqlite {URL}", f"import q --from={URL}", "stats 'host=/run password=hunter2'"),
    *("forward --pa hunter2", "forward q --pa=hunter2", "forward q --t=hunter2"),
    *("--password hunter2 forward", "doctor q --password hunter2", "get q --key hunter2"),
    *("relay q --p hunter2", "relay q --postgres user=u hunter2", "forward hunter2@h exec:cat"),
    "relay q --postgres postgresql://u:hunter2%@h",
    "relay q --postgres 'password=a hunter2'",
]


@pytest.mark.extended
def test_a_misplaced_secret_is_neither_shown_nor_used_as_a_file_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for line in [*LINES, "stats", "top"]:
        if line not in LINES:
            monkeypatch.setenv("MPQUEUE_PATH", URL)
        with contextlib.suppress(SystemExit):
            assert main(shlex.split(line)), line
        out, err = capfd.readouterr()
        assert err and "hunter2" not in out + err, line
    assert not os.listdir()


def test_valid_arguments_may_resemble_a_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["init", "./a:b@c"]) == 0
    assert main(["init", "q", "--codec", "avro:order@2"]) == 0
    assert main(["put", "a:b@c", "--file", __file__, "--header", f"to={URL}"]) == 0
    assert main(["backup", "a:b@c", "jobs@12:00"]) == 0
