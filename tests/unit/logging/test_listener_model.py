"""A record is written by every handler that accepted it, is still queued, or is unwritable."""

import logging
import logging.handlers
import tempfile
import threading
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import size
from mpqueue.logging import QueueListener, decode, encode
from mpqueue.logging import listener as module

HANDLERS = st.tuples(
    st.sampled_from(["plain", "keeps buffer", "drops buffer"]),
    st.sampled_from(["direct", "logger", "memory"]),
    st.sampled_from(["all", "unseen", "alternate"]),
    st.sampled_from([ConnectionError, RuntimeError, ValueError]),
)
INDEXES = st.sets(st.integers(0, 2))
# Each phase has the handlers that are down, the handlers that cannot write each new record, and
# the way in which the phase ends.
PHASES = st.tuples(
    INDEXES,
    st.lists(st.just(set()) | INDEXES, max_size=8),
    st.sampled_from(["continue", "stop", "stop at once"]),
)
changed = threading.Condition()


class Plain(logging.Handler):
    def __init__(self, kind: str, route: str, accepts: str, error: type[Exception]) -> None:
        super().__init__()
        self.kind, self.accepts, self.error, self.down = kind, accepts, error, False
        self.bad: set[str] = set()
        self.verdicts: dict[str, bool] = {}
        self.filtered: list[str] = []  # The calls of the filter since the listener started.
        self.written: list[str] = []
        self.buffer: list[logging.LogRecord] = []
        self.addFilter(self.decide)
        self.entry: Any = self
        if route == "logger":
            self.entry = logging.Logger(kind)
            self.entry.addHandler(self)
        elif route == "memory":
            self.entry = logging.handlers.MemoryHandler(5, target=self)

    def decide(self, record: logging.LogRecord) -> bool:
        if not record.msg.isdigit():
            return True
        rules = {"unseen": record.msg not in self.verdicts, "alternate": len(self.filtered) % 2}
        verdict = bool(rules.get(self.accepts, True))
        with changed:
            self.filtered.append(record.msg)
            self.verdicts.setdefault(record.msg, verdict)
            changed.notify()
        return verdict

    def send(self, records: list[logging.LogRecord]) -> None:
        with changed:
            if self.down or any(each.msg in self.bad for each in records):
                raise self.error
            self.written += [each.msg for each in records if each.msg.isdigit()]
            changed.notify()

    def emit(self, record: logging.LogRecord) -> None:
        self.send([record])

    def missing(self, messages: list[str]) -> set[str]:
        return {each for each in messages if self.verdicts.get(each, True)} - set(self.written)


class Buffering(Plain):
    def emit(self, record: logging.LogRecord) -> None:
        self.buffer.append(record)
        if len(self.buffer) >= 3:
            self.flush()

    def flush(self) -> None:
        if records := self.buffer:
            if self.kind == "drops buffer":
                self.buffer = []
            self.send(records)
            self.buffer = []


WORKING = ("plain", "direct", "all", ConnectionError)
VALID: list[set[int]] = [set()] * 2


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@settings(max_examples=size(40, full=300))
@given(st.lists(HANDLERS, min_size=1, max_size=3), st.lists(PHASES, max_size=5))
@example([("drops buffer", "direct", "unseen", ConnectionError)], [({0}, VALID, "stop")])
@example([WORKING] * 2, [({0}, VALID, "stop")] * 2)
@example([WORKING] * 3, [({0, 1}, VALID, "continue"), ({1}, [], "continue")])
@example([("plain", "direct", "all", RuntimeError)], [({0}, VALID, "stop")])
@example([("keeps buffer", "direct", "all", ValueError)], [(set(), [{0}, *VALID], "stop")])
def test_every_record_is_written_queued_or_unwritable(kinds: list[Any], phases: list[Any]) -> None:
    handlers = [(Plain if each[0] == "plain" else Buffering)(*each) for each in kinds]
    for index, handler in enumerate(handlers):
        handler.name = handler.entry.name = f"model {index}"
    messages: list[str] = []

    def caught_up() -> bool:
        return all(each.down or each.missing(messages) <= each.bad for each in handlers)

    with (
        pytest.MonkeyPatch.context() as patch,
        tempfile.TemporaryDirectory() as top,
        mpqueue.Queue(top, durability="none", segment_size=1 << 20) as q,
    ):
        patch.setattr(logging, "raiseExceptions", False)
        for name in "POLL_S", "PAUSE_S", "PAUSE_MAX_S":
            patch.setattr(module, name, 0.001)
        listener = None
        try:
            for down, records, end in [*phases, (set(), [], "stop")]:
                for index, handler in enumerate(handlers):
                    handler.down = index in down
                    handler.bad |= {
                        str(n) for n, x in enumerate(records, len(messages)) if index in x
                    }
                for _ in records:
                    messages.append(str(len(messages)))
                    q.put(encode(logging.LogRecord("a", 20, "", 0, messages[-1], None, None)))
                if listener is None:
                    listener = QueueListener(q, *(each.entry for each in handlers))
                    listener.start()
                if end == "continue":
                    with changed:
                        assert changed.wait_for(caught_up, 30)
                    continue
                listener.stop(drain=end == "stop")
                listener = None
                assert end != "stop" or caught_up()
                with q.consumer() as consumer:
                    queued = {decode(each.body).msg for each in consumer.peek_many(99)}
                dead = {decode(each.body).msg for each in q.dead}
                assert dead <= {x for each in handlers for x in each.bad if each.verdicts.get(x)}
                for each in handlers:
                    assert each.missing(messages) <= queued | (dead & each.bad)
                    assert all(map(each.verdicts.get, each.written))
                    assert len(each.filtered) == len(set(each.filtered))
                    assert each.kind != "plain" or len(each.written) == len(set(each.written))
                    if each.error is ConnectionError:
                        assert list(dict.fromkeys(each.written)) == sorted(
                            set(each.written), key=int
                        )
                    each.filtered.clear()
            assert not queued
        finally:
            if listener:
                listener.stop(drain=False)
