"""Check the C extension for invalid memory accesses and undefined behavior.

The API tests run against a copy of the package that is built with sanitizers. Python allocates its
objects with malloc so that AddressSanitizer can track them.
"""

import shutil
import sys
from pathlib import Path

import pytest

import mpqueue
from instruments import TESTS, make, need_sanitizer, run

SUITES = (
    "unit/core/test_arguments.py",
    "unit/core/test_consumer_api.py",
    "unit/core/test_dropped_consumer.py",
    "unit/core/test_headers.py",
    "unit/core/test_queue_api.py",
    "unit/core/test_reserved.py",
    "unit/dedup/test_dedup_keys.py",
    "unit/delays/test_retries.py",
    "unit/leases/test_leases.py",
)


@pytest.mark.exhaustive
@pytest.mark.essential
@pytest.mark.timeout(900)
def test_the_api_under_sanitizers(build: Path, tmp_path: Path) -> None:
    need_sanitizer("address,undefined", build)
    make("native", build, f"PYTHON={sys.executable}", "binding")
    package = shutil.copytree(Path(mpqueue.__file__).parent, tmp_path / "mpqueue")
    module = shutil.copy(build / "binding/_native.abi3.so", package)
    python = (
        "env",
        f"LD_PRELOAD={run('cc', '-print-file-name=libasan.so').strip()}",
        "ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1:malloc_context_size=2",
        "PYTHONMALLOC=malloc",
        f"PYTHONPATH={tmp_path}:{TESTS / 'support'}",
        "PYTEST_PLUGINS=quiet_fork",
        *(sys.executable, "-P"),
    )
    if run(*python, "-c", "import mpqueue._native as m; print(m.__file__)").strip() != module:
        pytest.skip("an editable installation shadows the sanitized copy")
    # A sanitizer error kills the process, so pytest's fd-level capture would lose the report.
    options = ("-q", "-n0", "--capture=sys", "--assert=plain", "-p", "no:cacheprovider")
    options += ("-m", "not exhaustive")
    run(*python, "-m", "pytest", *options, *(TESTS / suite for suite in SUITES))
