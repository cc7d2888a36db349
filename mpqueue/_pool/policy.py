"""The settings of a supervisor."""

from dataclasses import dataclass

ATTEMPTS = 5
"""The limit on attempts if neither the queue nor the caller sets one."""


@dataclass(frozen=True, kw_only=True)
class Policy:
    """Limits on attempts and on time. Times are in seconds.

    `timeout` limits the running time of a job, and `grace` is the time that running jobs get to
    finish in a shutdown. For both, None means no limit. If `max_attempts` is None, the queue's
    limit applies, or ATTEMPTS if the queue has none.
    """

    max_attempts: int | None
    backoff: tuple[float, ...] | None  # None selects the queue's backoff.
    timeout: float | None
    kill_after: float  # The time from SIGTERM to SIGKILL. With 0, SIGKILL is sent directly.
    grace: float | None
    wait: float  # How long to wait for another consumer of the queue to exit.
    until_empty: bool
