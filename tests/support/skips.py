"""A pytest plugin that keeps skipped tests from going unnoticed in CI.

CI first runs the suite as an unprivileged user with MPQ_SKIPPED_FILE set, which records the skipped
tests in that file. It then runs those tests as root with MPQ_REQUIRE_RIG=1, which turns every skip
into a failure unless its reason is listed in EXCUSED.
"""

import os
import subprocess
from collections.abc import Generator

import pytest

EXCUSED = (
    "requires Python 3.15",  # The README's command runs these on the newest interpreter.
    "the format cannot hold it",
    "basedpyright is not installed",  # mypy checks the same file
    # Debian packages older servers.
    "NATS before 2.15",
    "require PostgreSQL 18",
    "requires Redis 8.4",
    # These depend on the host rather than on a package, and no guarantee relies on them.
    "no IPv6 here",
    "systemd does not boot in a container here",
    "cannot create network namespaces",
    "cannot mount overlay",
    "cannot mount btrfs",
    "cannot mount a file",
    "no extended attributes",
    "root may enter any directory",  # The run as an unprivileged user covers this.
)
# Removed from the environment so that nested pytest runs do not write to the file.
_SKIPPED_FILE = os.environ.pop("MPQ_SKIPPED_FILE", None)


def _skips_forbidden() -> bool:
    return os.environ.get("MPQ_REQUIRE_RIG") == "1"


def _fail_unexcused_skip[Report: (pytest.TestReport, pytest.CollectReport)](
    report: Report,
) -> Report:
    if report.skipped and _skips_forbidden():
        reason = str(vars(report).pop("wasxfail", report.longrepr))
        if not any(excuse in reason for excuse in EXCUSED):
            report.outcome = "failed"
            report.longrepr = f"MPQ_REQUIRE_RIG=1, but {reason}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Skip a test of RocksdbStore if rocksdict, which lags behind Python's releases, is missing."""
    try:
        return (yield)
    except ImportError as error:
        if "rocksdict" in str(error):
            pytest.importorskip("rocksdict")
        raise


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unexcused_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unexcused_skip((yield))


@pytest.fixture(scope="session", autouse=True)
def _require_disk(tmp_path_factory: pytest.TempPathFactory) -> None:
    """In CI, require a disk-backed temporary directory, because tmpfs ignores flushes."""
    if _skips_forbidden():
        where = tmp_path_factory.getbasetemp()
        kind = subprocess.check_output(["stat", "-f", "-c", "%T", where], text=True).strip()
        assert kind not in ("tmpfs", "ramfs"), f"{where} is on {kind}; set TMPDIR to a path on disk"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Write the ids of the skipped tests in the form that `pytest @FILE` reads."""
    if _SKIPPED_FILE:
        with open(_SKIPPED_FILE, "w") as file:
            for report in terminalreporter.stats.get("skipped", []):
                print(report.nodeid, file=file)
