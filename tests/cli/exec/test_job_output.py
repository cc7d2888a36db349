"""The output and the puts of jobs are not lost, split, exposed or left waiting forever."""

import os
import subprocess
from pathlib import Path

import pytest

import mpqueue
from forked import MPQUEUE, shell

pytestmark = pytest.mark.extended

EXEC = f"{MPQUEUE} exec q --until-empty --max-attempts=1"
WORK = f"{MPQUEUE} work q jobs:run --until-empty --max-attempts=1 -j1"
PUT = f"{MPQUEUE} put"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)


def _fill(*values: object, **options: object) -> None:
    with mpqueue.Queue("q", **options) as queue:
        queue.put_many(values)


def _shell(script: str) -> str:
    return shell(script, stderr=subprocess.PIPE, text=True).stderr


def _counts(path: str = "q") -> tuple[int, int]:
    with mpqueue.Queue(path, raw=True) as queue:
        return len(queue), len(queue.dead)


@pytest.mark.parametrize("method", ["spawn", "fork"])
@pytest.mark.parametrize(
    "statement",
    [
        "ctypes.CDLL(None).puts(value)",
        "sys.stdout.reconfigure(encoding='utf-8'); print(int(value))",
        "print(int(value), file=wrapper())",
    ],
)
def test_buffered_output_belongs_to_its_job(statement: str, method: str) -> None:
    Path("jobs.py").write_text(
        "import ctypes, functools, io, sys\n"
        "wrapper = functools.cache(lambda: io.TextIOWrapper(sys.stdout.buffer))\n"
        f"def run(value): {statement}; assert value != b'2'"
    )
    _fill(b"1", b"2", b"3")
    _shell(f"{WORK} --start-method {method} >out")
    assert Path("out").read_text() == "1\n3\n"


def test_sys_exit_fails_with_a_remedy() -> None:
    Path("jobs.py").write_text("def run(value): raise SystemExit(0)")
    _fill(b"1")
    assert "standalone_mode=False" in _shell(WORK)
    assert _counts() == (0, 1)


@pytest.mark.parametrize("command", [f"{EXEC} -- cat", WORK], ids=["exec", "work"])
def test_lines_are_not_joined_to_a_partial_line(command: str) -> None:
    Path("jobs.py").write_text("def run(value): print(value.decode())")
    _fill(b"1")
    assert "newline was added after byte 4" in _shell(f"printf part >out; {command} >>out")
    assert (Path("out").read_text(), _counts()) == ("part\n1\n", (0, 0))
    _fill(b"2")
    _shell(f"printf part >out; {EXEC} --raw -- cat >>out")
    assert Path("out").read_text() == "part2"


def test_a_complete_output_without_a_newline_is_continued_by_the_next_run() -> None:
    Path("out").touch()
    try:
        os.setxattr("out", "user.test", b"")
    except OSError:
        pytest.skip("the filesystem has no extended attributes")
    for body in b"one", b"two\n", b"three":
        _fill(body)
        _shell(f"{EXEC} --raw -- cat >>out")
    assert Path("out").read_text() == "onetwo\nthree"
    for command in "printf %12s x >out", "printf fo >>out":
        _fill(b"five\n")
        assert "incomplete line" in _shell(f"{command}; {EXEC} --raw -- cat >>out")


def test_a_job_is_warned_of_a_truncated_line() -> None:
    _fill(b"one\ntw", b"one", b"one\n")
    assert _shell(f'{EXEC} --raw -- sh -c "cat | {PUT} b"').count("may be truncated") == 1


def test_a_deadlocked_put_fails_one_job() -> None:
    _fill(*[f"echo true | {PUT} q; true".encode()] * 2, capacity=2)
    assert "would wait forever" in _shell(f"{EXEC} -j2 -- sh")
    assert _counts() == (0, 1)


def test_a_deadlocked_pipeline_exits() -> None:
    _fill(b"1", b"2", capacity=2)
    assert "would wait forever" in _shell(f"{EXEC} -- cat | {PUT} q")
    assert _counts() == (2, 0)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "command", [f"cat | {PUT} q", f'sh -c "{PUT} q; kill \\$PPID"'], ids=["pipeline", "job"]
)
def test_a_long_delay_does_not_hide_a_deadlock(command: str) -> None:
    with mpqueue.Queue("q", capacity=2) as queue:
        queue.put(b"reminder", delay=86_400)
        queue.put(b"1")
    errors = _shell(f"{EXEC} -j2 -- {command}")
    assert "would wait at least 300 seconds" in errors
    assert "--on-full block" not in errors


@pytest.mark.exhaustive
@pytest.mark.parametrize("command", ["exec", "work"])
def test_max_attempts_can_be_raised_during_the_last_attempt(command: str) -> None:
    Path("jobs.py").write_text(
        "import mpqueue\ndef run(value): mpqueue.Queue('q').set_options(max_attempts=2); 1 / 0"
    )
    _fill(f"{MPQUEUE} set q max_attempts=2; false".encode(), max_attempts=1)
    job = "-- sh" if command == "exec" else "jobs:run"
    assert "attempt 2 of 2" in _shell(f"{MPQUEUE} {command} --until-empty -j1 q {job}")


def test_jobs_of_an_encrypted_queue_store_no_plaintext() -> None:
    pytest.importorskip("cryptography")
    _shell(f"umask 077; echo 1 {bytes(range(32)).hex()} >key; echo secret | {PUT} q --key-file key")
    job = f"seq 300000; ls -l /proc/\\$PPID/fd >open; {PUT} b"
    assert "--allow-plaintext" in _shell(f'{EXEC} --key-file key -- sh -c "{job}" >out')
    assert not Path("b").exists()
    assert "memfd:mpqueue-output" in Path("open").read_text()
    _shell(f"echo x | {PUT} q --key-file key; {EXEC} --key-file key --allow-plaintext -- {PUT} b")
    assert _counts("b") == (1, 0)


@pytest.mark.parametrize("correct", ["-- wc -c | {} b", "--frame u32 -- cat | {} b --frame u32"])
def test_binary_bodies_are_not_split(correct: str) -> None:
    _fill(10, {"a": 10, "b": 2}, codec="msgpack")
    assert "--frame u32" in _shell(f"{EXEC} -- cat | {PUT} b")
    _shell(f"{EXEC} {correct.format(PUT)}")
    assert (_counts(), _counts("b")) == ((0, 0), (2, 0))


def test_a_backup_is_described_clearly() -> None:
    _fill(b"1")
    text = _shell(f"({MPQUEUE} backup q b; {MPQUEUE} verify b; {MPQUEUE} repair b) >&2")
    assert "normal for a backup" in text and "items and dead letters" in text


def test_output_of_an_exiting_worker_is_delivered_completely() -> None:
    Path("jobs.py").write_text(
        "import atexit\nrun = print\natexit.register(print, *['x' * 999] * 2000, sep='\\n')"
    )
    _fill(b"1")
    _shell(f"{WORK} | {PUT} b")
    assert _counts("b") == (2001, 0)


@pytest.mark.parametrize("command", ["work q jobs:run -j1", "exec q --batch 8 -- sh job"])
def test_no_job_overtakes_a_failed_one_in_strict_order(command: str) -> None:
    Path("jobs.py").write_text(
        "import mpqueue\n"
        "def run(value): print(int(value)); assert int(value) % 9 or attempts() > 1\n"
        "attempts = lambda: mpqueue.current_job().attempts"
    )
    # Every batch with item 3 fails until that item has failed on its own.
    Path("job").write_text(
        "tee batch; [ -e failed ] || ! grep -qx 3 batch && exit\n"
        "[ $MPQUEUE_COUNT = 1 ] && touch failed; exit 1"
    )
    numbers = [b"%d" % number for number in range(40)]
    _fill(*numbers, backoff=(0,))
    _shell(f"{MPQUEUE} {command.replace(' q ', ' --until-empty q ')} >out")
    assert Path("out").read_bytes().split() == numbers
