"""Only the command that creates a queue reports the creation."""

from pathlib import Path

import pytest

from mpqueue.cli.support import key_file, queues


def test_only_one_command_reports_a_new_queue(
    spool: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    # Both commands look for the queue before either has created it.
    monkeypatch.setattr(queues, "exists", lambda path: False)
    for expected in (True, False):
        key_file.open_or_create(str(spool), None).close()
        assert ("created a new queue" in capfd.readouterr().err) == expected
