"""Build and run the C test programs, which share the core's object files.

Set MPQ_BUILD to reuse one build directory across pytest runs.
"""

import os
import random
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
FULL = os.environ.get("MPQ_FULL") == "1"
SAMPLE = os.environ.get("MPQ_SAMPLE")
SAMPLES = 6  # .ci/run, tests/native/Makefile and seeded.py use the same number.


def size(default: int, *, full: int) -> int:
    """Return the size of a sampled test, which is larger if MPQ_FULL=1."""
    return full if FULL else default


def exhaustive(*values: object) -> list[object]:
    """Return parameters that run only with the exhaustive tests, because they are slow variants."""
    return [pytest.param(value, marks=pytest.mark.exhaustive) for value in values]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Implement the `each_value` marker for tests whose parameters are independent.

    The default suite runs enough combinations to use every value of every parameter. The other
    combinations are marked exhaustive. Unless MPQ_FULL=1, only a third of those are collected, and
    the seed determines which third.
    """
    cases = yield
    if isinstance(cases, list) and cases and cases[0].get_closest_marker("each_value"):
        unused = {
            case: {(name, repr(value)) for name, value in case.callspec.params.items()}
            for case in cases
            if all(mark.name != "exhaustive" for mark in case.own_markers)
        }
        while any(unused.values()):
            used = unused.pop(max(unused, key=lambda case: len(unused[case])))
            unused = {case: values - used for case, values in unused.items()}
        for case in unused:
            case.add_marker(pytest.mark.exhaustive)
        if not FULL:
            shuffled = random.Random(os.environ["MPQ_SEED"]).sample(list(unused), len(unused))
            omitted = set(shuffled) - set(shuffled[::3])
            cases = [case for case in cases if case not in omitted]
    return cases


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """If MPQ_SAMPLE is a number from 0 to 5, run only that sixth of the cases.

    Every case belongs to at least one sample. A test that is marked `essential` runs all of its
    cases in every sample, and a test of the default suite runs at least one.
    """
    if not SAMPLE:
        return
    if int(SAMPLE) not in range(SAMPLES):
        raise pytest.UsageError(f"MPQ_SAMPLE is {SAMPLE}; use a number from 0 to {SAMPLES - 1}")
    tests = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        if not item.get_closest_marker("essential"):
            tests[item.nodeid.partition("[")[0]].append(item)
    omitted = set()
    for name, cases in tests.items():
        generator = random.Random(name)
        generator.shuffle(cases)
        first = (int(SAMPLE) + generator.randrange(SAMPLES)) % SAMPLES
        chosen = cases[first::SAMPLES] or list(filter(_is_default, cases))[:1]
        omitted |= set(cases) - set(chosen)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]


def _is_default(case: pytest.Item) -> bool:
    return not (case.get_closest_marker("extended") or case.get_closest_marker("exhaustive"))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show notices about shortened runs, which pytest would hide for passing tests."""
    for report in terminalreporter.getreports("passed"):
        for line in report.capstdout.splitlines():
            if line.startswith("a short run: "):
                terminalreporter.line(f"{report.head_line}: {line} (MPQ_FULL=1 .ci/run)")


def need(*tools: str) -> None:
    """Skip the test unless all of the tools are on PATH."""
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"needs {' and '.join(missing)}")


def need_sanitizer(name: str, build: Path) -> None:
    """Skip the test if the compiler or kernel does not support the sanitizer."""
    probe = 'echo "int main(void) { return 0; }" | cc -fsanitize="$1" -x c -o "$0" - && "$0"'
    program = build / f"probe-{os.getpid()}"
    done = subprocess.run(["sh", "-c", probe, program, name], capture_output=True, text=True)
    program.unlink(missing_ok=True)
    if done.returncode != 0:
        pytest.skip(f"-fsanitize={name} does not work here: {done.stderr.strip()}")


@pytest.fixture(scope="session")
def build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the build directory for C test programs."""
    need("cc", "make")
    directory = Path(os.environ.get("MPQ_BUILD") or tmp_path_factory.mktemp("build"))
    directory.mkdir(parents=True, exist_ok=True)
    return directory.resolve()


def run(*command: object) -> str:
    """Run a command, assert success and return its stdout. Skip if it lacks permission."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    for line in done.stderr.splitlines():
        if "is not permitted here" in line:
            pytest.skip(line)
    assert done.returncode == 0, f"{command}\n{done.stdout[-4000:]}{done.stderr[-8000:]}"
    print(done.stdout, end="")
    return done.stdout


def make(folder: str, build: Path, *targets: str) -> str:
    """Run make in a subdirectory of tests/ and return its stdout."""
    jobs = f"-j{os.cpu_count() or 1}"
    return run("make", "-s", jobs, "-C", TESTS / folder, f"BUILD={build}", *targets)
