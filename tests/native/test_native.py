"""Build and run the C tests under the sanitizers and Valgrind."""

from pathlib import Path

import pytest

from instruments import make, need, need_sanitizer

pytestmark = [pytest.mark.exhaustive, pytest.mark.essential, pytest.mark.timeout(900)]


@pytest.mark.parametrize(("name", "kind"), [("address,undefined", "asan"), ("thread", "tsan")])
def test_c_tests_pass_under_a_sanitizer(build: Path, name: str, kind: str) -> None:
    need_sanitizer(name, build)
    make("native", build, f"check-{kind}")


def test_c_tests_pass_under_valgrind(build: Path) -> None:
    need("valgrind")
    make("native", build, "check-memcheck")
