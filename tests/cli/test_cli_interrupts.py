"""Signals, closed pipes and closed streams end a subcommand with an exit code and no traceback.

To cover startup, a process signals itself at a chosen import. Other tests send the signal while the
subcommand is working or blocked.
"""

import contextlib
import os
import resource
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import forked
import mpqueue
from instruments import size
from mpqueue._util import linux

MPQUEUE = [sys.executable, "-P", "-m", "mpqueue"]
SIGNALS = (signal.SIGINT, signal.SIGTERM)

# This script runs the CLI like the console script does, and signals itself at the Nth import.
_AT_IMPORT = """
import os, signal, sys
number, at = int(sys.argv[1]), int(sys.argv[2])

class Finder:
    count = 0
    def find_spec(self, name, path=None, target=None):
        self.count += 1
        if self.count == at:
            os.kill(os.getpid(), number)
        return None

finder = Finder()
sys.argv[:] = ["mpqueue", *sys.argv[3:]]
import mpqueue
import mpqueue.__main__
sys.meta_path.insert(0, finder)
code = mpqueue.__main__.main()
if at == 0:
    print(finder.count, file=sys.stderr)
sys.exit(code)
"""


@pytest.fixture
def path(tmp_path: Path) -> str:
    path = tmp_path / "queue"
    with mpqueue.Queue(path, durability="none", segment_size=1 << 20) as q:
        q.put_many([b"%d" % number for number in range(2000)])
    return str(path)


def _run(args: list[str], **options: object) -> subprocess.CompletedProcess[bytes]:
    return forked.run([*MPQUEUE, *args], stderr=subprocess.PIPE, **options)


@pytest.mark.exhaustive
@pytest.mark.parametrize("subcommand", ["stats", "doctor", "peek", "put"])
def test_a_signal_at_any_import_is_silent(path: str, subcommand: str) -> None:
    """Ctrl-C must not print a traceback while a subcommand is still being imported."""

    def run(number: int, at: int) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [sys.executable, "-P", "-c", _AT_IMPORT, str(number), str(at), subcommand, path],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )

    imports = int(run(signal.SIGINT, 0).stderr.split()[-1])
    assert imports > 10
    for at in range(1, imports + 1, size(41, full=19)):
        for number in SIGNALS:
            done = run(number, at)
            assert (done.returncode, done.stderr) in (
                (128 + number, b""),
                (128 + number, b"mpqueue: 0 items were put before stopping\n"),
            )


@pytest.mark.extended
def test_interrupts_that_are_ignored_stay_ignored(path: str) -> None:
    """A shell starts background jobs with SIGINT ignored so that Ctrl-C does not stop them."""
    code = _AT_IMPORT.replace(
        "import os, signal, sys",
        "import os, signal, sys\nsignal.signal(signal.SIGINT, signal.SIG_IGN)",
    )
    done = forked.run(
        [sys.executable, "-P", "-c", code, str(int(signal.SIGINT)), "5", "stats", path],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    assert done.returncode == 0


def _has_sigterm_handler(pid: int) -> bool:
    """Return whether the process catches SIGTERM, which shows that the CLI has started."""
    status = Path(f"/proc/{pid}/status").read_text()
    caught = next((line for line in status.splitlines() if line.startswith("SigCgt")), "x 0")
    return bool(int(caught.split()[1], 16) >> (signal.SIGTERM - 1) & 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("twice", [False, True])
@pytest.mark.parametrize("number", [*SIGNALS, signal.SIGHUP])
@pytest.mark.parametrize(
    "args",
    [
        ["put", "PATH"],
        ["get", "PATH", "-n", "all", "--follow"],
        ["exec", "PATH", "-j", "2", "--", "echo", "a line"],
        ["peek", "PATH", "-n", "5000"],
        ["export", "PATH"],
        ["verify", "PATH", "--deep"],
        ["bench", "--seconds", "3600", "--durability", "none"],
        ["demo"],
    ],
    ids=lambda args: args[0],
)
def test_a_signal_to_the_whole_group_is_silent(
    path: str, tmp_path: Path, args: list[str], number: signal.Signals, twice: bool
) -> None:
    """Signaling the process group, as Ctrl-C does, leaves no child process or temporary file.

    A second signal may cut file cleanup short, but the children must still exit.
    """
    args = [path if arg == "PATH" else arg for arg in args]
    for delay_ms in (0, 50, 400):
        reading, writing = os.pipe()
        process = forked.Popen(
            [*MPQUEUE, *args],
            stdin=subprocess.PIPE,
            stdout=writing,  # The pipe is never read, so large output blocks.
            stderr=subprocess.PIPE,
            start_new_session=True,
            env={**os.environ, "TMPDIR": str(tmp_path)},
        )
        os.close(writing)
        ended = select.poll()
        ended.register(process.stderr, select.POLLHUP)
        while not _has_sigterm_handler(process.pid) and not ended.poll(0):
            pass  # A short command can finish before its handler is seen.
        ended.poll(delay_ms)  # The delay only varies when the signal arrives.
        os.killpg(process.pid, number)
        if twice:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, number)
        _, stderr = process.communicate()
        os.close(reading)
        lines = [line for line in stderr.splitlines() if not line.startswith(b"mpqueue: ")]
        assert lines == [], stderr
        # A signal during interpreter shutdown kills the process. A shell reports the same status.
        assert process.returncode in (128 + number, 0, -number), stderr
        while twice and _running_members(process.pid):
            time.sleep(0.001)  # A second signal kills the children without waiting for them.
        assert _running_members(process.pid) == []
    assert twice or os.listdir(tmp_path) == ["queue"]


def _running_members(group: int) -> list[linux.Process]:
    """Return the processes of a group, except zombies.

    A child that the signal kills while it is being started stays a zombie until init reaps it.
    """
    return [each for each in linux.processes() if each.group == group and each.state not in "ZX"]


def test_a_put_that_stops_while_waiting_has_printed_every_accepted_item(tmp_path: Path) -> None:
    source = tmp_path / "input"
    source.write_bytes(b"x\n" * 9)
    with mpqueue.Queue(tmp_path / "full", capacity=3) as q, source.open() as stdin:
        command = [*MPQUEUE, "put", q.path, "--print-seq"]
        process = forked.Popen(command, stdin=stdin, stdout=subprocess.PIPE)
        while not q.full() and process.poll() is None:
            time.sleep(0.01)
        q.seal()
        printed, _ = process.communicate()
    assert (process.returncode, printed) == (3, b"1\n2\n3\n")


def test_interrupted_put_reports_the_exact_item_count(path: str) -> None:
    lines = b"".join(b"%d\n" % number for number in range(100_000))
    with mpqueue.Queue(path) as q:
        before = q.stats().items_enqueued
        process = forked.Popen(
            [*MPQUEUE, "put", path, "--print-seq"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert process.stdout is not None
        process.stdout.close()
        _, stderr = process.communicate(lines)
        assert process.returncode == 141
        count = int(stderr.split()[1])
        assert count == q.stats().items_enqueued - before > 0
        for number in SIGNALS:
            before = q.stats().items_enqueued
            process = forked.Popen(
                [*MPQUEUE, "put", path], stdin=subprocess.PIPE, stderr=subprocess.PIPE
            )
            assert process.stdin is not None
            process.stdin.write(lines)
            process.stdin.flush()
            process.send_signal(number)
            _, stderr = process.communicate()
            assert process.returncode == 128 + number
            count = int(stderr.split()[1])
            assert count == q.stats().items_enqueued - before


STDOUT = {
    "put": ["put", "PATH", "--print-seq"],
    "get": ["get", "PATH", "-n", "all"],
    "peek": ["peek", "PATH"],
    "export": ["export", "PATH"],
    "stats": ["stats", "PATH"],
    "verify": ["verify", "PATH"],
    "doctor": ["doctor", "PATH", "--json"],
    "bench": ["bench", "--seconds", "50ms", "--durability", "none"],
    "help": ["--help"],
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("subcommand", STDOUT)
@pytest.mark.parametrize("stdout", ["broken pipe", "full disk", "closed"])
def test_an_output_that_cannot_be_written_is_an_error(
    path: str, subcommand: str, stdout: str
) -> None:
    """Items that could not be written must stay in the queue."""
    args = [path if arg == "PATH" else arg for arg in STDOUT[subcommand]]
    options: dict[str, object] = {"input": b"one\n"}
    if stdout == "closed":
        options["preexec_fn"] = lambda: os.close(1)
    elif stdout == "full disk":
        options["stdout"] = os.open("/dev/full", os.O_WRONLY)
    else:
        reading, writing = os.pipe()
        os.close(reading)
        options["stdout"] = writing
    done = _run(args, **options)
    if isinstance(options.get("stdout"), int):
        os.close(options["stdout"])
    assert b"Traceback" not in done.stderr, done.stderr
    assert b"Exception ignored" not in done.stderr, done.stderr
    stored = subcommand == "put" and stdout != "closed"
    if stored:
        assert done.returncode == 10, done.stderr
    elif subcommand != "help":  # Help is written by argparse.
        assert done.returncode == (141 if stdout == "broken pipe" else 74), done.stderr
    with mpqueue.inspect(path) as view:
        assert len(list(view.items())) == 2000 + stored


@pytest.mark.parametrize("number", [0, 2])
@pytest.mark.extended
def test_closed_stdin_or_stderr_is_handled(path: str, number: int) -> None:
    """A queue file must never be opened on the descriptor number of a standard stream."""
    close: Callable[[], None] = lambda: os.close(number)  # noqa: E731
    done = subprocess.run(
        [*MPQUEUE, "get", path, "-n", "2"], stdout=subprocess.PIPE, preexec_fn=close
    )
    assert (done.returncode, done.stdout) == (0, b"0\n1\n")
    done = subprocess.run([*MPQUEUE, "put", path], preexec_fn=close, input=b"x\n")
    assert done.returncode == (74 if number == 0 else 0)


@pytest.mark.parametrize(
    "args",
    [["--file", "/dev/zero"], ["--lines"], ["--jsonl"], ["--frame", "u32"], ["--null"]],
    ids=lambda args: args[0],
)
@pytest.mark.exhaustive
def test_infinite_input_uses_bounded_memory(tmp_path: Path, args: list[str]) -> None:
    """Input that exceeds max_item must be rejected without being read to the end."""
    path = str(tmp_path / "queue")
    mpqueue.Queue(path, max_item=1000, segment_size=1 << 16, max_segments=4).close()
    feeder = (
        subprocess.Popen(["yes", "a" * 5000 if args == ["--null"] else ""], stdout=subprocess.PIPE)
        if "--null" in args
        else None
    )
    source = feeder.stdout if feeder else open("/dev/zero", "rb")
    assert source is not None
    limit = 1 << 30
    done = subprocess.run(
        [*MPQUEUE, "put", path, *args, "--on-full", "fail"],
        stdin=source,
        stderr=subprocess.PIPE,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (limit, limit)),
    )
    source.close()
    if feeder:
        feeder.kill()
        feeder.wait()
    # With --frame, zero bytes parse as empty items, which eventually fill the queue.
    assert done.returncode == (6 if "--frame" in args else 2), done.stderr
    assert b"Traceback" not in done.stderr


def _start_get(path: object, **options: object) -> subprocess.Popen[bytes]:
    """Start `get -n all`, and wait until it has written an item to its pipe."""
    command = [*MPQUEUE, "get", str(path), "-n", "all"]
    process = forked.Popen(command, stdout=subprocess.PIPE, **options)
    select.select([process.stdout], [], [])
    return process


@pytest.mark.parametrize("max_attempts", [None, 1])
def test_killing_get_neither_delays_nor_dead_letters_unread_items(
    spool: Path, max_attempts: int | None
) -> None:
    bodies = [b"%d" % number for number in range(20)]
    with mpqueue.Queue(spool, max_attempts=max_attempts) as q:
        q.put_many(bodies)
    for _ in range(4):
        with _start_get(spool) as process:
            process.kill()
            process.wait()
    done = _run(["get", str(spool), "-n", "all"], stdout=subprocess.PIPE)
    assert (done.returncode, done.stdout.split(), done.stderr) == (0, bodies, b"")


def test_get_stops_cleanly_on_sighup(path: str) -> None:
    with _start_get(path) as process:
        process.send_signal(signal.SIGHUP)
        assert process.wait() == 129
    assert _run(["get", path], stdout=subprocess.PIPE).stdout == b"0\n"


def test_put_reports_its_count_on_sighup(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        command = [*MPQUEUE, "put", str(spool)]
        with forked.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            os.write(process.stdin.fileno(), b"a\n")
            consumer.wait()
            process.send_signal(signal.SIGHUP)
            assert process.wait() == 129
            assert b"1 item was put" in process.stderr.read()


def test_forward_does_not_report_success_on_sighup(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"a")
        command = [*MPQUEUE, "forward", str(spool), f"file:{tmp_path / 'out'}"]
        with forked.Popen(command, stderr=subprocess.PIPE) as process:
            while len(q) and process.poll() is None:
                time.sleep(0.001)
            process.send_signal(signal.SIGHUP)
            assert process.wait() == 129
            assert b" sent, " in process.stderr.read()


def _nohup() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


def test_get_ignores_sighup_under_nohup(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"a", b"b"])
    with _start_get(spool, preexec_fn=_nohup) as process:
        process.send_signal(signal.SIGHUP)
        assert (process.communicate()[0], process.returncode) == (b"a\nb\n", 0)


@pytest.mark.extended
def test_nohup_protects_the_subprocesses_of_a_job(spool: Path) -> None:
    with mpqueue.Queue(spool, codec="json", max_attempts=1) as q:
        q.put(["sh", "-c", "kill -HUP $$"])
    command = ["work", str(spool), "subprocess:check_call", "-j", "1", "--until-empty"]
    assert _run(command, preexec_fn=_nohup).returncode == 0
