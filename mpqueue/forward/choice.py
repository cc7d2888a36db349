"""The operator's answer to a possible loss, which is given with `--acked resend` or `skip`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from mpqueue._model.forwarding.messages import EXTENT_SEPARATOR
from mpqueue.forward.sink import SinkRefused


class Choice:
    """Holds the value of --acked until the first successful connection, and reports its effect."""

    def __init__(self, value: str | None, warn: Callable[[str], object]) -> None:
        if value not in (None, "resend", "skip"):
            raise ValueError(f"invalid value {value!r} for acked; use 'resend', 'skip' or None")
        self.value = value
        self._warn = warn
        # Each key is the summary of a possible loss to which the option was applied. Its value is
        # true once that loss has been reported.
        self._problems: dict[str, bool] = {}

    def record_use(self, problem: str) -> None:
        """Record that the option was applied to the possible loss whose summary is `problem`."""
        self._problems.setdefault(problem, False)

    @contextmanager
    def connecting(self) -> Iterator[None]:
        """Surround a connection attempt, and tell the operator why the option took effect.

        For each possible loss to which the option was applied, issue one warning, such as "--acked
        resend applies because the address has changed". If the block raises SinkRefused, issue no
        warning. If it succeeds, the option no longer applies.
        """
        try:
            yield
        except SinkRefused:
            self._problems.clear()
            raise
        finally:
            for problem, reported in self._problems.items():
                if self.value and not reported:
                    self._problems[problem] = True
                    # Shorten the separator for display only. The summary itself must keep its
                    # wording, because the state file identifies a possible loss by a hash of that
                    # summary.
                    reason = problem.replace(EXTENT_SEPARATOR, ": ")
                    self._warn(f"--acked {self.value} applies because {reason}")
        if self.value and not self._problems:
            self._warn(
                f"--acked {self.value} was not needed, because the forwarder found no possible "
                "loss that requires this option"
            )
        self.value = None
