"""The sink interface, its exceptions, and the lookup of sinks by URL.

A sink stores the offset of its last record. After any error the forwarder reads that offset and
resumes after it, so each record is stored once. A sink must therefore never retry a write by
itself. A failed write may store the first records of the batch, but must not skip any. A write must
fail if the sink's offset is no longer the one that it last reported.

A sink that is rolled back to an earlier state normally still has every record up to its offset. The
exception is a rollback that undoes a resend of records below the offset. For example, a sink with
offset 10 loses records 1 to 5 and receives them again. It then fails over to a replica that missed
the resend. The offset is still 10, but the records are gone again. A sink that accepts records
below its offset must detect this case.

If the queue's disk is rolled back, two servers of a broker can also reach the same offset with
different records. For example, one server receives items 5 and 7 before the rollback, and the other
receives items 5, 6 and 7 after it. The forwarder detects this case if the sink stores `Omissions`,
the list of the items that its batches left out. Any other sink must itself detect that it is
connected to the broker's former leader again.

If a sink may have lost confirmed records, it calls `Source.acked()`. The call reports the possible
loss. It returns "resend" or "skip" if the operator has passed an `--acked` option that applies to
that loss, and None otherwise. The report covers the records sent under the queue UUID and name with
which the sink was opened. A built-in sink can pass a `Doubt` to report another kind of loss, and a
description of the extent of the loss.

The `exec:` sink does not follow these rules. It cannot store an offset, and may receive a batch
twice.

`Sink` is the public interface. The built-in sinks extend `BaseSink`, which adds private attributes.
The forwarder wraps any other sink with `adapt()`, which supplies defaults for those attributes.
"""

import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple, Protocol, Self, cast

from mpqueue._model.offset import Offset
from mpqueue._util import log
from mpqueue._util.extras import library, load_plugin
from mpqueue.exceptions import MpqueueError
from mpqueue.forward.record import Record, Source
from mpqueue.forward.redaction import Redactor, secrets_in

GROUP = "mpqueue.sinks"
IN_DOUBT = "an earlier run found that items may have been lost before readers processed them"
NO_RESPONSE = "the server did not respond within --timeout"
ASYNC_FAILOVER = "a failover, because replication is asynchronous"  # See `BaseSink._rollback_risk`.
REPLICA_SETTINGS = (  # See `Sink.unverified`.
    "whether the replicas have safe settings, because a replica is checked only after its promotion"
)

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
    "redis+cluster": "redis",
    "rediss+cluster": "redis",
    "redis+sentinel": "redis",
    "rediss+sentinel": "redis",
}
"""Maps each built-in URL scheme to the module that defines its `make(url, options)`."""

_CLIENTS = {"nats": "nats", "postgres": "psycopg", "redis": "redis"}
"""The client library of each module. The extra that installs it is named after the module."""

_REQUESTS = (
    "open",
    "last_offset",
    "write",
    "_load_omissions",
    "_save_omissions",
    "_ends_with_other_item",
    "_offsets_after_gap",
    "_await_replicas",
)
"""The methods of `BaseSink` that contact the server, apart from the iterator `_read_back()`."""


class SinkError(MpqueueError):
    """The base class of sink errors."""

    # A sink sets this function if a server setting may have discarded confirmed records. The
    # function takes a receipt (the sink's data for detecting a loss) and returns a copy that is
    # marked as untrusted. The forwarder applies it to every saved receipt. The next connection then
    # treats missing records as possibly lost, even if the setting has since been corrected.
    _distrust: Callable[[int], int] | None = None
    # A function that takes the sink's saved JSON text (`Source.notes`) and returns it with this
    # error's reason added. The forwarder saves the result, so that the next run can show the
    # reason.
    _annotate: Callable[[str], str] | None = None
    # The sink offset, if it is known despite the error, or (0, 0) if the sink has no records. For
    # SinkChanged, it is the offset on the new primary.
    _kept: Offset | None = None
    # If the operator must pass --acked to get past this error, this is the one-line summary that
    # identifies the possible loss in the state file. Otherwise it is "".
    _problem = ""

    def _with_offset(self, offset: Offset | None) -> Self:
        self._kept = offset or (0, 0)
        return self


class SinkUnavailable(SinkError):
    """The sink is unreachable, full or too slow. The operation can be retried."""


class SinkChanged(SinkUnavailable):
    """The sink may have lost records, because its contents changed or it has a new primary.

    The forwarder saves the number of missing records before it reconnects. To find that number, it
    may call `last_offset()` on the same connection.
    """


class WriteConflict(SinkChanged):
    """The sink stored none of the batch, because its contents changed after the last check."""


class SinkRefused(SinkError):
    """The sink is misconfigured or does not match the queue. Retrying will not help."""


class LoginFailed(SinkRefused):
    """The server rejected the credentials. This does not mean that it has lost any records."""


class SinkLost(SinkError):
    """The sink has lost confirmed records that cannot be resent. Raised only with `strict`."""


class RecordRefused(SinkError):
    """The sink permanently rejects the batch's first record, and has stored none of the batch."""


class Sink(Protocol):
    """A destination for records. Its methods are called from one thread and raise `SinkError`.

    A sink may define the following optional attributes.

    `address` is a string that identifies the destination. Define it if two different destinations
    can have the same `name`. It may contain secrets, because it is never shown and only its hash is
    saved.

    The forwarder sets `prefetch` to a function that reserves the next batch. `write()` may call
    that function before it waits for the server.

    `receipt` is a non-negative integer of up to 192 bits, in which `last_offset()` and `write()`
    can store any data that the sink needs to detect a loss later. The forwarder saves the value and
    passes it back in `Source.receipt`. If the address has changed, a sink can be given another
    sink's receipt. A receipt must therefore identify the table, stream or file that it describes.

    `unverified` is a sequence of phrases that describe what `open()` could not check, such as
    "when the server syncs to disk". `mpqueue forward --check` reports each of them as unknown.

    `write_timeout` is the number of seconds that `write()` waits. The sink initializes it, and the
    forwarder increases it temporarily if a single large record has timed out.
    """

    name: str
    """The address without secrets. It is shown in messages, and is the default for `address`."""

    def open(self, source: Source) -> None:
        """Connect and check that the queue may write. A closed sink can be opened again.

        Args:
            source: The queue that is being forwarded.
        """

    def last_offset(self) -> Offset | None:
        """Read the offset of the last record that the sink has stored for this queue.

        This method must also check every property of the sink that can change while the connection
        is open, such as the server's durability settings and whether it is still the primary. The
        forwarder calls the method after `open()`, at regular intervals, and before it reports
        success.

        Returns:
            The offset, or None if the sink has no offset for this queue.

        Raises:
            SinkChanged: Another server may have replaced this one.
            SinkRefused: The sink's settings can lose records.
            SinkUnavailable: The sink cannot be reached.
        """

    def write(self, batch: Sequence[Record]) -> int:
        """Store records durably and in order.

        Args:
            batch: Records with ascending offsets above the last result of `last_offset()`.

        Returns:
            The number of records stored, counted from the start of the batch.

        Raises:
            RecordRefused: The first record can never be stored.
            SinkChanged: The sink's offset is not the one that it last reported.
            SinkUnavailable: The write failed. The next `last_offset()` shows how much was stored.
        """

    def close(self) -> None:
        """Close the connection. This method must not raise."""


class BaseSink(Sink):
    """The base class of the built-in sinks, with a default for each optional attribute.

    `Sink` documents the public attributes. The private ones are for the built-in sinks.
    """

    address: str | None = None
    prefetch: Callable[[], Sequence[Record]] = list
    write_timeout = math.inf

    _is_base_sink = True
    _already_stored = 0  # How many records of the last successful write the sink already had.
    _checking = False  # Set by the forwarder while the sink is open for a check, not for sending.
    # Whether `write()` calls `_before_commit` before the server can store the batch. The forwarder
    # can then add the batch to its ledger while the server is busy, instead of before the write.
    _calls_before_commit = False
    _before_commit: Callable[[], object] = list
    # Whether the sink is a file. A file is cheap to check. The sink can distinguish a deletion from
    # a rotation only while the file is open, so the forwarder does not call `close()` before it
    # calls `open()` again.
    _is_file = False
    # Whether the forwarder should let the current write finish, for a short time, before it acts on
    # SIGTERM. Set this if the next run may be unable to tell what an interrupted write has stored.
    # Do not set it if the write starts a program. That program could receive the signal too, and
    # exit with status 0 without having stored the batch.
    _finishes_writes = False
    # Whether the receipt must be durable before its items are acked. Set this if the sink forgets
    # its offset when readers remove the records, because only the receipt then reveals a rollback.
    _syncs_receipt = False
    _min_retain_s = 0.0  # While the forwarder runs, it retains acked items for at least this long.
    # Whether a failover can replace the sink with a server that has received different items.
    _can_fail_back = True
    # Whether the sink has checked, since `open()`, that it has every record that was sent to it.
    _found_every_record = False
    _offset_is_exact = True  # False if the sink may have records after the offset that it reports.
    # Whether a queue that is restored from a backup shares its storage in the sink with the
    # original queue, although their UUIDs differ. This is true of a file sink.
    _shared_with_backups = False
    # Describes an event that can make the sink lose its newest confirmed records, such as "a
    # failover, because replication is asynchronous". It is "" if there is no such event.
    _rollback_risk = ""

    @property
    def receipt(self) -> int | None:
        return None

    @property
    def unverified(self) -> Sequence[str]:
        return ()

    @property
    def _notes(self) -> str | None:
        """Text that the sink needs later to detect a loss, or None to keep the text saved before.

        The forwarder saves it in the state file, and passes it back in `Source.notes`.
        """
        return None

    @property
    def _check_progress(self) -> int:
        """A counter that the sink increases as it makes progress in a long check of its records.

        If it has changed since the last failure, the forwarder restarts its `retry_timeout`.
        """
        return 0

    @property
    def _never_works(self) -> bool:
        """Whether `run(once=True)` should give up, because many writes failed and none worked."""
        return False

    def _load_omissions(self) -> str | None:
        """Return the sink's list of the items that its batches passed over (`Omissions`), as JSON.

        Return "" if no list was saved yet, and None if this sink cannot store one.
        """
        return None

    def _save_omissions(self, text: str) -> None:
        """Store the list of the items that the sink's batches passed over (`Omissions`).

        `text` is the list as JSON. If a later write to the sink survives a crash or failover, this
        list must survive too.
        """

    def _rejects_receipt(self, receipt: int) -> bool:
        """Return whether `receipt` describes a different table, stream or file from the open one.

        If the sink were opened with such a receipt, it would report a loss and require --acked.
        """
        return False

    def _has_outgrown(self, receipt: int) -> bool:
        """Return whether the sink's table has gained a partition since `receipt` was issued."""
        return False

    def _offset_before_rewind(self) -> Offset | None:
        """Return the highest sink offset that a forwarder has lowered on purpose, or None."""
        return None

    def _count_after_receipt(self) -> int:
        """Return an upper bound on the records stored since `Source.receipt` was issued, or 0.

        A sink needs this method only if removing all of its records also erases its offset.
        """
        return 0

    def _ends_with_other_item(self, expected: Iterator[Record]) -> bool:
        """Return whether the sink's last record is known to differ from the queue's at that offset.

        `expected` yields the queue's record with that offset, if there is one. The forwarder calls
        this method after the first `last_offset()` of a connection.
        """
        return False

    def _next_batch(self, records: Sequence[Record]) -> Sequence[Record]:
        """Return the first one or more of `records`, which will form the next write.

        A sink that cannot store `Omissions` must put a record that it is going to reject in a batch
        by itself. Suppose that the ledger lists a batch of items 5 and 6, and the sink rejects 5
        but later stores 6. If the queue is then rolled back to that ledger, the sink offset 6 would
        wrongly imply that the sink has item 5.
        """
        return records

    def _read_back(self, first: Offset) -> Iterator[Offset]:
        """Yield the offsets of the records that the sink still has, starting at `first`.

        The order is unspecified. The forwarder calls this method only after a reboot of the queue's
        machine, to check for records that the sink offset does not prove.
        """
        return iter(())

    def _offsets_after_gap(self, first: Offset) -> Iterator[Offset]:
        """Return the offsets of the records that the sink has beyond its offset, in sorted order.

        The result starts at `first`, and can repeat an offset. Until the sink is closed, `write()`
        must accept a `Stored` placeholder for each of these offsets.
        """
        return iter(())

    def _await_replicas(self, seconds: float) -> str:
        """Wait for the replicas to catch up. Return "", or the reason why one may be behind.

        The forwarder calls this method only if `_rollback_risk` is set.
        """
        return ""


def _hide_secrets(sink: BaseSink, redactor: Redactor) -> BaseSink:
    """Make a sink remove its secrets from every exception that it raises, and return the sink."""

    @contextmanager
    def scrubbing() -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if redactor.scrub(error):
                raise
            raise SinkUnavailable(redactor.redact(f"{type(error).__name__}: {error}")) from None

    def request(name: str, *arguments: object, **options: object) -> Any:
        with scrubbing():
            return getattr(type(sink), name)(sink, *arguments, **options)

    def read_back(first: Offset) -> Iterator[Offset]:
        with scrubbing():
            yield from type(sink)._read_back(sink, first)

    vars(sink).update({name: partial(request, name) for name in _REQUESTS}, _read_back=read_back)
    return sink


def _delegated(name: str, default: object = None) -> Any:
    """Return a property that forwards to the wrapped sink's attribute `name`.

    If the sink lacks the attribute, reading gives `default` and assigning has no effect.
    """

    def assign(adapter: _Adapter, value: object) -> None:
        if hasattr(adapter.sink, name):
            setattr(adapter.sink, name, value)

    return property(lambda adapter: getattr(adapter.sink, name, default), assign)


class _Adapter(BaseSink):
    """A wrapper for a third-party sink. It forwards only the attributes that `Sink` documents."""

    name, address, receipt = _delegated("name"), _delegated("address"), _delegated("receipt")
    open, close = _delegated("open"), _delegated("close")
    last_offset = _delegated("last_offset")
    prefetch, unverified = _delegated("prefetch"), _delegated("unverified", ())
    write_timeout = _delegated("write_timeout", math.inf)

    def __init__(self, sink: Sink) -> None:
        self.sink = sink

    def write(self, batch: Sequence[Record]) -> int:
        return self.sink.write(list(batch))


def adapt(sink: Sink) -> BaseSink:
    """Return the sink itself if it has the interface of `BaseSink`, or else an adapter."""
    # Do not use isinstance(). It would be false for a proxy that forwards every attribute to a
    # built-in sink, and the adapter would then hide that sink's checks for lost records.
    return cast(BaseSink, sink) if hasattr(sink, "_is_base_sink") else _Adapter(sink)


class SinkOptions(NamedTuple):
    """The options that `open_sink()` passes to a sink along with its URL."""

    create: bool = False
    """Create the tables or the stream if necessary."""
    allow_weak: bool = False
    """Accept server settings that can lose confirmed records."""
    timeout_s: float = 10.0
    """Seconds to wait for a response."""
    on_warning: Callable[[str], object] = partial(log.warn, "%s")
    """Receives warnings for the operator."""


def open_sink(
    url: str,
    *,
    create: bool = False,
    allow_weak: bool = False,
    timeout: float = 10.0,
    on_warning: Callable[[str], object] | None = None,
) -> Sink:
    """Create the sink for a URL.

    The scheme selects a built-in sink or an entry point in the `mpqueue.sinks` group. An entry
    point must refer to a callable that takes the URL and a `SinkOptions` object.

    Args:
        url: The destination, for example ``redis://HOST/0``.
        create: Create the tables or the stream if necessary.
        allow_weak: Accept server settings that can lose confirmed records.
        timeout: Seconds to wait for a response.
        on_warning: Receives warnings for the operator. By default they are logged.

    Returns:
        A sink that is not yet connected.

    Raises:
        ValueError: The URL or the timeout is invalid.
        ImportError: The sink's client library is not installed.
    """
    if not 0 < timeout < math.inf:
        raise ValueError(f"timeout must be finite and greater than 0 seconds, not {timeout}")
    options = SinkOptions(create, allow_weak, timeout)
    if on_warning is not None:
        options = options._replace(on_warning=on_warning)
    scheme, colon, _ = url.partition(":")
    if not colon or not re.fullmatch(r"[A-Za-z][A-Za-z0-9_+.-]*", scheme):  # `url` may be secret.
        raise ValueError("the destination is not a URL; use a URL such as redis://HOST/0")
    if scheme in _MODULES:
        name = _MODULES[scheme]
        if name not in _CLIENTS:
            return cast(Sink, import_module(f"mpqueue.forward.{name}").make(url, options))
        library(_CLIENTS[name], name, "this sink")
        redactor, warn = Redactor(secrets_in(url)), options.on_warning
        options = options._replace(on_warning=lambda text: warn(redactor.redact(text)))
        sink = import_module(f"mpqueue.forward.{name}.sink").make(url, options)
        return _hide_secrets(sink, redactor)
    if (plugin := load_plugin(GROUP, scheme)) is not None:
        return plugin(url, options)  # type: ignore[no-any-return]
    known = ", ".join(_MODULES)
    # Hide the scheme if the URL contains @. In USER:PASSWORD@HOST, the "scheme" is the user name.
    shown = "of this URL" if "@" in url else repr(scheme)
    raise ValueError(
        f"no sink has the scheme {shown}; use one of {known}, or install a {GROUP} plugin"
    )
