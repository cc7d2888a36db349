"""A pytest plugin that gives all randomized tests one seed, so that a run can be repeated.

The seed is 1 by default. Set MPQ_SEED to another number, or to `random`, to try other inputs. Tests
get the seed from the `seed` fixture, and Hypothesis uses it automatically.
"""

import os
import secrets

import pytest
from hypothesis import HealthCheck, settings


@pytest.hookimpl(tryfirst=True)  # Hypothesis reads its option in its own pytest_configure.
def pytest_configure(config: pytest.Config) -> None:
    chosen = os.environ.get("MPQ_SEED", "1")
    if chosen == "random":
        chosen = str(secrets.randbits(32))
    if not chosen.isdecimal():
        raise pytest.UsageError(f"MPQ_SEED must be a non-negative integer or random, not {chosen}")
    os.environ["MPQ_SEED"] = chosen  # Worker processes and C test programs inherit the seed.
    config.option.hypothesis_seed = chosen
    # Time limits would fail on a busy machine, and saved examples would make runs differ.
    settings.register_profile(
        "seeded",
        derandomize=False,
        database=None,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("seeded")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the seed from the main process, because a worker that crashes loses its output."""
    terminalreporter.write_line(f"MPQ_SEED={os.environ['MPQ_SEED']}")


@pytest.fixture
def seed() -> int:
    """Return the seed of this run."""
    return int(os.environ["MPQ_SEED"])
