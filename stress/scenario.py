"""The features, faults and options of one storm, derived from its seed.

Each storm uses a random subset, because one feature can hide the bugs of another. An odd seed uses
exactly what the preceding even seed omits, so any CYCLE consecutive seeds cover every feature and
every durability policy. One of them keeps all default options, and one checks for leaks.
"""

import random
from dataclasses import dataclass
from typing import Any

CYCLE = 8
POLICIES = ("group", "interval", "sync", "none")
LONG_SECONDS = 2.0  # The longest hold or delay, which spans many segments and several consumers.
_DEFAULTS, _STEADY = 0, 2  # positions in the cycle

_OPTIONS: dict[str, dict[str, tuple[Any, ...]]] = {
    "small_segments": {"segment_size": (1 << 16,), "max_segments": (5, 12, 40)},
    "capacity": {"capacity": (1000, 3000)},
    "backoff": {"backoff": ((0.01,), (0.001, 0.05)), "backoff_jitter": (0, 0.5)},
    # Repeated expiry uses the backoff, whose default would outlast the storm.
    "leases": {"lease_timeout": (0.05, 0.2), "backoff": ((0.01,), (0.001, 0.05))},
    "max_attempts": {"max_attempts": (2, 3)},
    "deduplication": {"key_window": (1 << 15,)},
}
_IMMUTABLE = ("segment_size", "key_window")
CODECS = frozenset({"codec", "compression", "encryption"})
FEATURES = (
    *_OPTIONS,
    *sorted(CODECS),
    *("batches", "delays", "retries", "dead_letters", "long_holds", "long_delays"),
    *("full_disk", "reboots", "option_changes", "no_consumer"),
)
# These end the long-lived processes or legitimately change how many resources they hold.
_UNSTEADY = {"reboots", "no_consumer", "option_changes", "dead_letters", "max_attempts"}
_UNSTEADY |= {"long_holds", "long_delays"}


@dataclass(frozen=True)
class Scenario:
    """The configuration of a storm. A steady storm never kills one producer and one consumer."""

    features: frozenset[str] = frozenset()
    durability: str = "group"
    steady: bool = False

    @classmethod
    def from_seed(cls, seed: int) -> Scenario:
        """Return the scenario of a seed."""
        even = seed - seed % 2
        choices = random.Random(even)
        features = {name for name in FEATURES if choices.random() < 0.5}
        if even % CYCLE == _DEFAULTS:
            features -= {*_OPTIONS, *CODECS, "option_changes"}
        elif even % CYCLE == _STEADY:
            features = features - _UNSTEADY | {"small_segments"}
        if seed != even:
            features ^= set(FEATURES)
        policy = 0 if seed % CYCLE == _DEFAULTS else (seed + seed // CYCLE) % len(POLICIES)
        return cls(frozenset(features), POLICIES[policy], seed % CYCLE == _STEADY)

    def uses(self, *features: str) -> bool:
        """Return whether any of the features is enabled."""
        return not self.features.isdisjoint(features)

    def options(self, choices: random.Random) -> dict[str, Any]:
        """Choose the options with which the queue is created."""
        options: dict[str, Any] = {"durability": self.durability}
        for feature, values in _OPTIONS.items():
            if self.uses(feature):
                options |= {name: choices.choice(each) for name, each in values.items()}
        return options

    def option_change(self, choices: random.Random) -> dict[str, Any]:
        """Choose a new value for one tunable option."""
        options = self.options(choices)
        options |= {"durability": choices.choice(POLICIES), "keep_segments": choices.randint(0, 3)}
        name = choices.choice([name for name in options if name not in _IMMUTABLE])
        return {name: options[name]}

    def __str__(self) -> str:
        return f"{self.durability}, with {' '.join(sorted(self.features)) or 'no features'}"
