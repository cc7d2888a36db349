"""A path from an unset variable never selects another file or directory."""

import os
import shlex
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue import metrics, stores


@pytest.mark.parametrize(
    "line",
    [
        "purge '' --yes",
        "metrics q ''",
        "backup q ''",
        "put q --file ''",
        "import q --from ''",
        "stats q --html ''",
        "logd q --file ''",
        "demo --path ''",
    ],
)
def test_the_command_line_refuses_an_empty_path(line: str, tmp_path: Path) -> None:
    done = run_cli(*shlex.split(line), cwd=tmp_path, env={"MPQUEUE_PATH": "q"})
    assert done.returncode == 2 and b"path must not be empty" in done.stderr
    assert os.listdir(tmp_path) == []


def test_the_api_refuses_an_empty_path(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mpqueue.Queue(spool).close()
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    for call in (lambda path: mpqueue.backup(spool, path), stores.SqliteStore, metrics.read):
        with pytest.raises(ValueError, match="path must not be empty"):
            call("")


@pytest.mark.parametrize(
    "line", ["purge --yes", "destroy --yes", "dead drop --all", "dead drop d1"]
)
def test_deleting_never_uses_the_default_path(line: str, spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put_many([b"a", b"b"])
        consumer.reserve().dead_letter()
    assert run_cli(*line.split(), env={"MPQUEUE_PATH": str(spool)}).returncode == 2
    with mpqueue.Queue(spool) as queue:
        assert (len(queue), len(queue.dead)) == (1, 1)


@pytest.mark.parametrize("flags", ["-c", "-euc", "-e -o nounset -c"])
def test_exec_refuses_an_empty_script(spool: Path, flags: str) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"job")
        done = run_cli("exec", spool, "--until-empty", "--", "sh", *flags.split(), "", text=True)
        assert (done.returncode, len(q)) == (2, 1)
        assert "the script for sh is empty" in done.stderr


def test_a_script_file_can_receive_an_empty_argument(spool: Path, tmp_path: Path) -> None:
    (script := tmp_path / "script").write_text("cat")
    with mpqueue.Queue(spool) as q:
        q.put(b"job")
    done = run_cli("exec", spool, "--until-empty", "--", "sh", script, "-c", "")
    assert (done.returncode, done.stdout) == (0, b"job\n")
