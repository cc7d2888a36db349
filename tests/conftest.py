"""Fixtures shared by all tests. Queues are created under tmp_path, on a real disk."""

import contextlib
import fcntl
import gc
import os
import shutil
import signal
import sys
import textwrap
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue._checks import uncommitted
from mpqueue._core import semaphore
from mpqueue._model import layout
from mpqueue._util.linux import filesystem

# Shells start background jobs with SIGINT ignored, and subprocesses would inherit that setting.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# Subprocesses would also inherit blocked signals. For example, `perf record` blocks SIGWINCH.
signal.pthread_sigmask(signal.SIG_SETMASK, ())

# Otherwise every process that imports NumPy starts threads that spin while they wait for work.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

pytest_plugins = ["databases", "instruments", "seeds", "skips"]

OpenQueue = Callable[..., mpqueue.Queue]
RunPython = Callable[..., str]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the collected tests from garbage collection, which would scan them repeatedly."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.unfreeze = lambda: None  # A pool would unfreeze the tests when it forks a worker.
        gc.enable()


_REPORTING_FAILURE = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> Generator[None]:
    node.stash[_REPORTING_FAILURE] = True
    try:
        return (yield)
    finally:
        del node.stash[_REPORTING_FAILURE]


def pytest_timeout_cancel_timer(item: pytest.Item) -> bool | None:
    """Keep the timeout of a failed test, whose teardown can still hang.

    pytest-timeout cancels the timer after every failure, in case a debugger is about to start.
    """
    return True if _REPORTING_FAILURE in item.stash and not item.config.option.usepdb else None


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> None:
    """Keep the libraries that earlier tests imported out of collections and a pool's heap scans."""
    gc.collect()
    gc.freeze()


def pytest_collectstart(collector: pytest.Collector) -> None:
    """Import each test file under a lock, so that only the first worker has to compile it."""
    if isinstance(collector, pytest.Module):
        # Collection repeats a failed import and reports the error.
        with collector.path.open() as file, contextlib.suppress(Exception, pytest.skip.Exception):
            fcntl.flock(file, fcntl.LOCK_EX)
            _ = collector.obj


def pytest_runtest_teardown() -> None:
    """On free-threaded Python, the thread tests prove nothing once an import enables the GIL.

    Only CI checks this, because the complete suite imports lmdb and posix_ipc, which enable it.
    """
    if "t" in sys.abiflags and os.environ.get("MPQ_REQUIRE_RIG"):
        assert not sys._is_gil_enabled(), "an import has enabled the GIL"


def pytest_runtest_setup() -> None:
    """Keep a batch that one test leaves uncommitted from blocking an ack in a later test."""
    uncommitted._thread_puts.set(None)
    uncommitted._block.set(None)
    uncommitted._loop_puts.entries.clear()


@pytest.fixture
def _collect_garbage() -> Iterator[None]:
    yield
    gc.collect()


def leaky(test: Callable[..., None]) -> Callable[..., None]:
    """Mark a test of a library that relies on garbage collection to close its files."""
    ignore = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
    return ignore(pytest.mark.usefixtures("_collect_garbage")(test))


def roll_back(copy: Path, queue: Path) -> None:
    """Restore a copy undetectably, as the rollback of a filesystem snapshot does."""
    shutil.copytree(copy, queue, dirs_exist_ok=True)
    with (queue / "control").open("r+b") as file:
        file.seek(layout.CONTROL.offset("files_stamp"))
        file.write(bytes(8))


@pytest.fixture(scope="session", autouse=True)
def _track_semaphores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Unlink the semaphores that this process used, even if a test has deleted their queues.

    A subprocess can add a semaphore by creating a directory of that name in MPQ_SEMAPHORES.
    """
    names: set[str] = set()
    from_subprocesses = tmp_path_factory.mktemp("semaphores")
    ensure = semaphore.ensure

    def record(name: str, directory: str) -> bool:
        names.add(name)
        return ensure(name, directory)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(semaphore, "ensure", record)
        patch.setenv("MPQ_SEMAPHORES", str(from_subprocesses))
        yield
    for name in names | {f"/{path.name}" for path in from_subprocesses.iterdir()}:
        semaphore.unlink(name)


def unlink_semaphores(directory: Path) -> None:
    """Unlink the semaphores of all queues under `directory`."""
    for folder, _, files in os.walk(directory):
        meta = Path(folder, "meta")
        with contextlib.suppress(OSError):
            if "meta" in files and meta.is_file():
                with meta.open("rb") as file:
                    for field in ("uuid", "own_uuid"):  # A backup uses the second.
                        file.seek(layout.META_SLOT.offset(field))
                        semaphore.unlink(f"/mpq-{file.read(16).hex()}")


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Extend pytest's tmp_path to unlink the semaphores of the queues in it after the test."""
    yield tmp_path
    unlink_semaphores(tmp_path)


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    """Return a path for a queue that does not exist yet."""
    return tmp_path / "spool"


@pytest.fixture
def on_overlayfs(tmp_path: Path) -> bool:
    """Whether the tests run on overlayfs, as in a container. Views are then copies."""
    return filesystem(tmp_path) == "overlay"


@pytest.fixture
def open_queue(spool: Path) -> Iterator[OpenQueue]:
    """Yield a function that opens `spool`, with 1 MiB segments by default.

    All handles are closed after the test.
    """
    handles: list[mpqueue.Queue] = []

    def opener(**options: object) -> mpqueue.Queue:
        if not (spool / "meta").exists():
            options = {"segment_size": 1 << 20, **options}
        handles.append(mpqueue.Queue(spool, **options))
        return handles[-1]

    yield opener
    for handle in reversed(handles):
        handle.close()


@pytest.fixture
def run_python() -> RunPython:
    """Return a function that runs a script with `python -W error` and returns its stdout."""

    def runner(script: str, *arguments: object) -> str:
        done = forked.run(
            [
                sys.executable,
                "-P",
                "-W",
                "error",
                "-c",
                textwrap.dedent(script),
                *map(str, arguments),
            ],
            capture_output=True,
            text=True,
            env={**os.environ, "PYTHONFAULTHANDLER": "1"},
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return runner
