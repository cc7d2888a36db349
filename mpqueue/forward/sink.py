"""What an engine has to offer so that a queue can be forwarded into it, and how one is found.

A sink knows the mark of the last record that it has. That alone makes delivery exactly once: after
any error, on either side, the forwarder asks for it and goes on behind it. So a sink never repeats
anything by itself, and `write` never leaves a hole: what it has is always a prefix.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from mpqueue._util import log
from mpqueue.exceptions import MpqueueError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record, Source

GROUP = "mpqueue.sinks"

_MODULES = {
    "exec": "exec",
    "file": "file",
    "nats": "nats",
    "tls": "nats",
    "postgres": "postgres",
    "postgresql": "postgres",
    "redis": "redis",
    "rediss": "redis",
    "redis+unix": "redis",
}
"""Schemes of this package, and the module that has `make(url, terms)`."""


class SinkError(MpqueueError):
    """Base of what a sink raises."""


class SinkUnavailable(SinkError):
    """It cannot be reached, is full or did not answer in time: to be tried again after a pause."""


class SinkRefused(SinkError):
    """It is the wrong one, or set up in a way that loses records: a person has to look."""


class SinkLost(SinkError):
    """It has lost records that it had confirmed, and they are no longer in the queue."""


class RecordRefused(SinkError):
    """It can never take the first record of the batch; the others have not been tried."""


class Sink(Protocol):
    """An engine. Its methods raise the errors above, and are called by one thread.

    Where it has an attribute `meanwhile`, the forwarder sets that to a function without arguments,
    which write() may call before it waits for the engine: the next batch is then made in that time.

    Where it has an attribute `receipt`, a number that says where the engine has put the last record
    that high_water() or write() told of, that is kept with the mark and comes back in `Source`.
    """

    name: str
    """Where it is, for messages, without a password. Marks that were confirmed are kept for it."""

    def open(self, source: Source) -> None:
        """Connect, and check that this queue may write there. After close() it may come again."""

    def high_water(self) -> Mark | None:
        """The mark of the last record of this queue that it has; None when it has had none."""

    def write(self, batch: Sequence[Record]) -> int:
        """Take records, in order. Returns how many of them, from the first on, are there to stay.

        Called after high_water(), with marks above it. When it raises, some may be there: the next
        high_water() tells.
        """

    def close(self) -> None:
        """Let go of the connection. Raises nothing."""


class Terms(NamedTuple):
    """What the user says about a sink, beside its URL."""

    create: bool = False
    """Make the table or stream when it is not there."""
    allow_weak: bool = False
    """Go on with settings of the engine under which it may lose what it has confirmed."""
    timeout_s: float = 10.0
    """How long to wait for an answer."""
    say: Callable[[str], object] = partial(log.warn, "%s")
    """Gets what an operator should know."""


def open_sink(
    url: str,
    *,
    create: bool = False,
    allow_weak: bool = False,
    timeout: float = 10.0,
    say: Callable[[str], object] | None = None,
) -> Sink:
    """The sink for a URL, not connected yet.

    Its scheme says which: one of this package, or an entry point of the group `mpqueue.sinks` of
    another one, which refers to a callable that takes the URL and `Terms`.

    create: make the table or stream when it is not there. allow_weak: accept an engine that may
    forget what it has confirmed. timeout: seconds to wait for an answer. say: gets what an operator
    should know; None is the log.

    Raises ValueError for a URL that cannot be, ImportError when the client package is missing.
    """
    if not timeout > 0:
        raise ValueError(f"timeout is {timeout}: it takes a number of seconds above 0")
    terms = Terms(create, allow_weak, timeout)
    if say is not None:
        terms = terms._replace(say=say)
    scheme, colon, _ = url.partition(":")
    if not colon:
        raise ValueError("where to forward to is no URL: redis://HOST/0 for example")
    if scheme in _MODULES:
        from importlib import import_module

        module = import_module(f"mpqueue.forward.{_MODULES[scheme]}")
        return module.make(url, terms)  # type: ignore[no-any-return]
    from importlib.metadata import entry_points

    found = {point.value: point for point in entry_points(group=GROUP, name=scheme)}
    if len(found) == 1:
        (point,) = found.values()
        return point.load()(url, terms)  # type: ignore[no-any-return]
    if found:
        raise ValueError(f"{scheme}: is claimed by several packages: {', '.join(found)}")
    known = ", ".join(_MODULES)
    raise ValueError(
        f"no sink has the scheme {scheme!r}: known are {known}, and entry points {GROUP}"
    )


def missing(package: str, extra: str, error: ImportError) -> ImportError:
    """What to raise when a client package is not there."""
    return ImportError(
        f"this sink needs {package}, which pip install 'mpqueue[{extra}]' brings ({error})"
    )
