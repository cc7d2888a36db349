"""The package's imports are never postponed, because they could then be running during a fork."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.extended

SCRIPT = """
import sys, mpqueue
mpqueue.Queue
assert "mpqueue._core.tasks" in sys.modules
import wave
assert ("wave" in sys.modules) == (sys.version_info < (3, 15)), "other imports must stay lazy"
"""


def test_the_package_is_exempt_from_lazy_imports() -> None:
    subprocess.run([sys.executable, "-P", "-X", "lazy_imports=all", "-c", SCRIPT], check=True)


def test_reading_the_boot_id_imports_no_codec() -> None:
    # After setuid(), the process may be unable to read the standard library.
    script = (
        "import sys; sys.modules['encodings.ascii'] = None\n"
        "from mpqueue._util.linux import boot_id\n"
        "assert boot_id()"
    )
    subprocess.run([sys.executable, "-P", "-X", "utf8", "-c", script], check=True)
