"""OpenTelemetry tracing and metrics for queues.

The trace context is stored in each item's headers, so the consumer's work joins the producer's
trace even if it runs later in another process. This module requires the ``mpqueue[otel]`` extra,
which installs only the OpenTelemetry API. Nothing is recorded until you configure an SDK.

Example:
    >>> from mpqueue import otel  # doctest: +SKIP
    >>> traced = otel.Traced(q)  # doctest: +SKIP
    >>> traced.put(b"hello")  # doctest: +SKIP
    >>> item = traced.reserve(consumer)  # doctest: +SKIP
    >>> with traced.process(item):  # doctest: +SKIP
    ...     work(item.body)
"""

import contextlib
import functools
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, overload

import mpqueue
from mpqueue import metrics
from mpqueue._checks.block_entry import refuse_early_ack
from mpqueue._checks.block_resources import watch_resources
from mpqueue._model.extension import header_dict
from mpqueue._model.stats import Histogram
from mpqueue._util.extras import library
from mpqueue._util.paths import absolute

library("opentelemetry.trace", "otel", "mpqueue.otel")

from opentelemetry import metrics as api_metrics  # noqa: E402
from opentelemetry import propagate, trace  # noqa: E402
from opentelemetry.context import Context  # noqa: E402

__all__ = ["Traced", "extract", "inject", "observe"]

SYSTEM = "mpqueue"
DURATIONS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""The recommended bucket boundaries for the duration histograms, in seconds."""

Attributes = dict[str, str | int]


def inject(headers: Mapping[str, str] | None = None) -> dict[str, str]:
    """Add the current trace context to a copy of `headers`.

    Args:
        headers: Application headers to include.

    Returns:
        A new dictionary to pass as the `headers` argument of `Queue.put`.
    """
    carrier = header_dict(headers or {})
    propagate.inject(carrier)
    return carrier


def extract(item: mpqueue.Item) -> Context:
    """Read the producer's trace context from an item's headers.

    Args:
        item: An item returned by the consumer.

    Returns:
        The context in which the item was put, or an empty context if the item has none.
    """
    return propagate.extract(item.headers, context=Context())


class Traced:
    """A queue wrapper that records spans and messaging metrics.

    The wrapper is thread-safe. It does not own the queue, so close the queue yourself. For
    operations that the wrapper does not provide, use the queue directly. Each method raises the
    same exceptions as the method it wraps.

    Args:
        queue: An open queue.
        name: The queue's name in spans and metrics, shown as NAME below. The default is the
            queue's absolute path.
        tracer_provider: The provider for spans. The default is the global provider.
        meter_provider: The provider for metrics. The default is the global provider.
    """

    def __init__(
        self,
        queue: mpqueue.Queue,
        *,
        name: str | None = None,
        tracer_provider: trace.TracerProvider | None = None,
        meter_provider: api_metrics.MeterProvider | None = None,
    ) -> None:
        self.queue = queue
        self.name = metrics.label(queue.path) if name is None else name
        self._tracer = trace.get_tracer("mpqueue", str(mpqueue.__version__), tracer_provider)
        meter = api_metrics.get_meter("mpqueue", str(mpqueue.__version__), meter_provider)
        self._duration = meter.create_histogram(
            "messaging.client.operation.duration",
            unit="s",
            description="Duration of a put, reserve, ack or nack call.",
            explicit_bucket_boundaries_advisory=DURATIONS,
        )
        self._work = meter.create_histogram(
            "messaging.process.duration",
            unit="s",
            description="Time spent processing an item.",
            explicit_bucket_boundaries_advisory=DURATIONS,
        )
        self._sent = meter.create_counter(
            "messaging.client.sent.messages", unit="{message}", description="Attempted puts."
        )
        self._consumed = meter.create_counter(
            "messaging.client.consumed.messages", unit="{message}", description="Items reserved."
        )

    @functools.cached_property
    def _id_prefix(self) -> str:
        # Cache the epoch, because reading it for every put is too slow. It cannot change while the
        # handle is open.
        return f"{self.queue.uuid}:{self.queue._counter_stats().epoch}"

    def put(
        self,
        item: Any,
        block: bool = True,
        timeout: float | None = None,
        *,
        on_full: Literal["raise", "drop"] = "raise",
        headers: Mapping[str, str] | None = None,
    ) -> int | None:
        """Call `Queue.put` in a ``send NAME`` span and store the span's context in the item.

        The queue's durability policy applies as it does to `Queue.put`.

        Args:
            item: The value to enqueue.
            block: Whether to wait for space if the queue is full.
            timeout: The maximum wait in seconds, or None to wait indefinitely.
            on_full: Whether to raise `Full` or drop the item if the queue remains full.
            headers: Application headers to store with the trace context.

        Returns:
            The item's sequence number, or None if the item was dropped.

        Raises:
            Full: No space became available in time. `Queue.put` lists the other errors.
        """
        with self._call("put", "send", trace.SpanKind.PRODUCER) as (span, attributes):
            seq: int | None = self.queue.put(
                item, block, timeout, on_full=on_full, headers=inject(headers)
            )
            if seq is None:
                attributes["error.type"] = "Full"
            if span.is_recording():
                if seq is not None:
                    span.set_attribute("messaging.message.id", f"{self._id_prefix}:{seq}")
                if isinstance(item, bytes | bytearray | memoryview):
                    span.set_attribute("messaging.message.body.size", memoryview(item).nbytes)
        return seq

    @overload
    def reserve(self, consumer: mpqueue.Consumer, timeout: None = None) -> mpqueue.Item: ...
    @overload
    def reserve(self, consumer: mpqueue.Consumer, timeout: float | None) -> mpqueue.Item | None: ...
    def reserve(
        self, consumer: mpqueue.Consumer, timeout: float | None = None
    ) -> mpqueue.Item | None:
        """Call `Consumer.reserve` in a ``receive NAME`` span linked to the producer's span.

        Args:
            consumer: The queue's consumer.
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The reserved item, or None on timeout. No span is recorded on timeout.

        Raises:
            Sealed: The queue is sealed or its handle is shut down, and no unacked item remains.
            Corrupt: Corrupt data was skipped and `on_loss` is not set. Call again to continue.
            Closed: The consumer is closed.
        """
        items = self._receive(lambda: [consumer.reserve(timeout)], batch=False)
        return items[0] if items else None

    def reserve_many(
        self,
        consumer: mpqueue.Consumer,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> list[mpqueue.Item]:
        """Call `Consumer.reserve_many` in one span linked to each item's producer span.

        Args:
            consumer: The queue's consumer.
            n: The maximum number of items.
            max_bytes: The size limit of the batch in bytes, or None for no limit.
            linger: Seconds to wait for more items after the first one.
            timeout: Seconds to wait in total, or None to wait indefinitely for the first item.

        Returns:
            The reserved items, or an empty list on timeout.

        Raises:
            Sealed: The queue is sealed or its handle is shut down, and no unacked item remains.
            Corrupt: Corrupt data was skipped and `on_loss` is not set. Call again to continue.
            Closed: The consumer is closed.
        """
        return self._receive(
            lambda: consumer.reserve_many(n, max_bytes=max_bytes, linger=linger, timeout=timeout),
            batch=True,
        )

    @contextlib.contextmanager
    def process(self, item: mpqueue.Item) -> Iterator[trace.Span]:
        """Process an item in a ``process NAME`` span and then settle it, like ``with item:``.

        The item is acked if the block completes and nacked if it raises. The ack or nack is
        recorded as a child span.

        Args:
            item: A reserved item.

        Yields:
            The span. It is a child of the producer's span, and it links to both that span and the
            caller's current span.

        Raises:
            StaleItem: The item is already settled.
            UnsettledItem: The block would ack unfinished work.
        """
        item.__enter__()
        attributes = self._attributes("process", "process")
        with self._tracer.start_as_current_span(
            f"process {self.name}",
            context=extract(item),
            kind=trace.SpanKind.CONSUMER,
            attributes={**attributes, **_item_attributes(item)},
            links=[*_links(extract(item)), *_links(None)],
        ) as span:
            start = time.perf_counter()
            try:
                # Skip the frame of contextlib's __enter__().
                refuse_early_ack(sys._getframe(2))
                watch_resources(sys._getframe(2))
                yield span
            except BaseException as error:
                attributes["error.type"] = _error_type(error)
                span.set_attribute("error.type", _error_type(error))
                self._exit_item(item, error)
                raise
            finally:
                self._work.record(time.perf_counter() - start, attributes)
            self._exit_item(item, None)

    def ack(self, item: mpqueue.Item, *, durable: bool = False) -> None:
        """Call `Item.ack` in a ``settle NAME`` span.

        Args:
            item: A reserved item.
            durable: Whether to flush the ack to disk before returning.

        Raises:
            StaleItem: The item was already settled without an ack.
            ConsumerGone: The consumer is closed or belongs to the parent process.
            FlushFailed: The ack could not be written to disk.
        """
        self._settle("ack", item, lambda: item.ack(durable=durable))

    def nack(self, item: mpqueue.Item) -> None:
        """Call `Item.nack` in a ``settle NAME`` span.

        Args:
            item: A reserved item.

        Raises:
            StaleItem: The item was already settled.
            ConsumerGone: The consumer is closed or belongs to the parent process.
        """
        self._settle("nack", item, item.nack)

    def _exit_item(self, item: mpqueue.Item, error: BaseException | None) -> None:
        """End the item's `with` block, and record a span if that settles the item."""
        raised = (type(error), error, error.__traceback__) if error is not None else (None,) * 3
        if item.settled:
            item.__exit__(*raised)  # If the item's lease has expired, this call reports that.
        else:
            self._settle("ack" if error is None else "nack", item, lambda: item.__exit__(*raised))

    def _settle(self, name: str, item: mpqueue.Item, operation: Callable[[], object]) -> None:
        with self._call(name, "settle", trace.SpanKind.CLIENT) as (span, _):
            span.set_attributes(_item_attributes(item))
            operation()

    def _receive(
        self, operation: Callable[[], Sequence[mpqueue.Item | None]], batch: bool
    ) -> list[mpqueue.Item]:
        attributes = self._attributes("reserve", "receive")
        start_ns, start = time.time_ns(), time.perf_counter()

        def record(items: list[mpqueue.Item]) -> trace.Span:
            """Record the duration of the finished reserve call, and start a backdated span for it.

            The span is created after the call so that a call that times out produces no span.
            """
            self._duration.record(time.perf_counter() - start, attributes)
            details: Attributes = {"messaging.batch.message_count": len(items)} if batch else {}
            if items and not batch:
                details = _item_attributes(items[0])
            # Avoid `item.headers`, because mpqueue would conclude that the application has started
            # to process the item.
            contexts = [propagate.extract(item._stored_headers, Context()) for item in items]
            return self._tracer.start_span(
                f"receive {self.name}",
                kind=trace.SpanKind.CLIENT,
                attributes={**attributes, **details},
                links=[link for context in contexts for link in _links(context)],
                start_time=start_ns,
            )

        try:
            items = [item for item in operation() if item is not None]
        except mpqueue.Sealed:
            raise
        except BaseException as error:
            attributes["error.type"] = _error_type(error)
            with record([]) as span:
                _record_error(span, error)
            raise
        if items:
            record(items).end()
            self._consumed.add(len(items), attributes)
        return items

    @contextlib.contextmanager
    def _call(
        self, name: str, kind: str, span_kind: trace.SpanKind
    ) -> Iterator[tuple[trace.Span, Attributes]]:
        """Record a span and a duration for the block, and yield (span, metric attributes).

        `name` is the operation, such as "ack", and `kind` is its type, such as "settle". To report
        a failure without raising, the block can set "error.type" in the attributes.
        """
        attributes = self._attributes(name, kind)
        with self._tracer.start_as_current_span(
            f"{kind} {self.name}",
            kind=span_kind,
            attributes=attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            start = time.perf_counter()
            try:
                yield span, attributes
                if "error.type" in attributes:
                    span.set_attribute("error.type", attributes["error.type"])
            except BaseException as error:
                attributes["error.type"] = _error_type(error)
                _record_error(span, error)
                raise
            finally:
                self._duration.record(time.perf_counter() - start, attributes)
                if kind == "send":
                    self._sent.add(1, attributes)

    def _attributes(self, name: str, kind: str) -> Attributes:
        return {
            "messaging.system": SYSTEM,
            "messaging.destination.name": self.name,
            "messaging.operation.name": name,
            "messaging.operation.type": kind,
        }


def _item_attributes(item: mpqueue.Item) -> Attributes:
    # Avoid `item.body`, because mpqueue would conclude that the application has started to process
    # the item.
    return {
        "messaging.message.id": item.id,
        "messaging.message.body.size": memoryview(item._stored_body).nbytes,
    }


def _links(context: Context | None) -> list[trace.Link]:
    """Return a link to the span in `context`, if any. None selects the current context."""
    found = trace.get_current_span(context).get_span_context()
    return [trace.Link(found)] if found.is_valid else []


def _error_type(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")


def _record_error(span: trace.Span, error: BaseException) -> None:
    span.set_attribute("error.type", _error_type(error))
    span.record_exception(error)
    span.set_status(trace.StatusCode.ERROR, str(error))


# ---- queue metrics ------------------------------------------------------------------------------


def observe(
    *paths: metrics.StrPath,
    meter_provider: api_metrics.MeterProvider | None = None,
    report: metrics.Report | None = None,
) -> None:
    """Register the metrics of `mpqueue.metrics` as observable instruments.

    For example, ``mpqueue_items_acked_total`` becomes the counter ``mpqueue.items_acked``. The
    flush histogram becomes the counters ``mpqueue.sync_duration.count`` and
    ``mpqueue.sync_duration.sum``. The two "info" families are omitted. The attribute
    ``messaging.destination.name`` contains the queue's absolute path.

    Call this function once, in one of the processes that share the queues. The instruments remain
    registered for the lifetime of the provider.

    Args:
        *paths: The queue directories.
        meter_provider: The provider for the instruments. The default is the global provider.
        report: A function to call as ``report(label, exception)`` for each unreadable queue on
            every collection.

    Raises:
        ValueError: No path was given.
    """
    if not paths:
        raise ValueError("observe() requires at least one queue path")
    meter = api_metrics.get_meter("mpqueue", str(mpqueue.__version__), meter_provider)
    cache = _ReadingCache([absolute(path) for path in paths], report)
    counter, gauge = meter.create_observable_counter, meter.create_observable_gauge
    for family in metrics.FAMILIES:
        name = f"mpqueue.{family.field}"
        if family.kind == "counter":
            counter(name, [cache.callback(family.field)], _unit(family), family.help)
        elif family.kind == "gauge":
            gauge(name, [cache.callback(family.field)], _unit(family), family.help)
        elif family.kind == "histogram":
            name = name.removesuffix("_seconds")
            counter(f"{name}.count", [cache.callback(family.field, "count")], "{flush}", "Flushes.")
            counter(f"{name}.sum", [cache.callback(family.field, "sum")], "s", family.help)


def _unit(family: metrics.Family) -> str:
    words = family.field.split("_")
    units = {"seconds": "s", "bytes": "By", "items": "{item}"}
    return next((unit for word, unit in units.items() if word in words), "1")


class _ReadingCache:
    """Reads the queues once per collection instead of once per instrument.

    The SDK does not announce a new collection, so the cache infers one. Each instrument asks once
    per collection, so a second request from the same instrument makes the cache read the queues.
    """

    def __init__(self, paths: list[str], report: metrics.Report | None) -> None:
        self._paths = paths
        self._report = report
        self._lock = threading.Lock()
        self._used: set[str] = set()
        self._readings: list[metrics.Reading] = []

    def callback(
        self, field: str, part: str = ""
    ) -> Callable[[api_metrics.CallbackOptions], Iterable[api_metrics.Observation]]:
        """Return the callback for one instrument. For a histogram, `part` is "count" or "sum"."""

        def observations(_: api_metrics.CallbackOptions) -> Iterator[api_metrics.Observation]:
            for reading in self._readings_for(field + part):
                value = reading.values.get(field)
                if isinstance(value, Histogram):
                    value = getattr(value, part)
                if isinstance(value, int | float):
                    number = int(value) if isinstance(value, bool) else value
                    yield api_metrics.Observation(
                        number,
                        {"messaging.system": SYSTEM, "messaging.destination.name": reading.queue},
                    )

        return observations

    def _readings_for(self, instrument: str) -> list[metrics.Reading]:
        with self._lock:
            if instrument in self._used or not self._used:
                self._used.clear()
                self._readings = metrics.read_all(self._paths, self._report)
            self._used.add(instrument)
            return self._readings
