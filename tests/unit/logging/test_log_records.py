"""A log record is formatted the same way before and after its round trip through JSON."""

import dataclasses
import datetime
import enum
import io
import json
import logging
import pickle
import sys
import uuid
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from conftest import OpenQueue, RunPython
from mpqueue.logging import QueueHandler, decode, encode


def _record(message: object = "hello %s", *args: object, **options: object) -> logging.LogRecord:
    logger = logging.getLogger("app.part")
    extra = options.pop("extra", None)
    return logger.makeRecord(
        "app.part",
        logging.ERROR,
        __file__,
        7,
        message,
        args,
        extra=extra,
        **{"exc_info": None, "func": "work", "sinfo": None, **options},
    )


def test_every_record_field_round_trips() -> None:
    record = _record("%d of %s", 3, "four", extra={"request": "r-1", "sizes": [1, 2]})
    copy = decode(encode(record))
    expected = dict(vars(record), msg="3 of four", message="3 of four", args=None)
    assert {"taskName": None, **expected} == vars(copy)
    assert copy.getMessage() == "3 of four"


def test_decoded_record_formats_like_the_original() -> None:
    formatter = logging.Formatter(
        "%(asctime)s %(levelname)s %(name)s %(process)d %(threadName)s %(filename)s:%(lineno)d "
        "%(funcName)s %(relativeCreated)d %(msecs)d %(message)s"
    )
    try:
        raise KeyError("deep")
    except KeyError:
        record = _record("100%% of %s", "it", exc_info=sys.exc_info(), sinfo="Stack:\n  here")
    before = dict(vars(record))
    body = encode(record)
    assert vars(record) == before, "encode must not modify a record that other handlers share"
    shown = formatter.format(decode(body))
    assert "KeyError: 'deep'" in shown and shown.endswith("Stack:\n  here")
    assert shown == formatter.format(record)


def test_handler_formatter_produces_the_whole_message() -> None:
    try:
        raise KeyError("deep")
    except KeyError:
        record = _record("told", exc_info=sys.exc_info())
    copy = decode(encode(record, logging.Formatter("<%(levelname)s> %(message)s")))
    assert copy.getMessage().startswith("<ERROR> told\nTraceback")
    assert copy.exc_text is None and record.exc_text is None


class _Unprintable:
    def __str__(self) -> str:
        raise RuntimeError("no words")

    __repr__ = __str__


def test_non_json_values_become_strings() -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    deep: list[object] = []
    for _ in range(100_000):
        deep = [deep]
    values = {
        "path": Path("a/b"),
        "money": Decimal("1.10"),
        "stream": io.StringIO(),
        "pair": (1, 2),
        "mute": _Unprintable(),
        "keys": {(1, 2): 3, "good": [1]},
        "nan": float("nan"),
        "cycle": cycle,
        "deep": deep,
        "surrogate": "\ud800",
        "plain": {"a": [1, None, True, "x"]},
    }
    got = vars(decode(encode(_record("m", extra=values))))
    assert got["path"] == Path("a/b") and got["money"] == Decimal("1.10") and got["pair"] == (1, 2)
    assert got["mute"] == "<unprintable _Unprintable: RuntimeError>"
    assert repr(got["nan"]) == "nan" and got["plain"] == values["plain"]
    assert got["surrogate"] == "\ud800"
    assert "cycle" in got and "deep" in got and "(1, 2)" in str(got["keys"])
    json.loads(encode(_record("m", extra=values)), parse_constant=pytest.fail)  # strict JSON


def test_arguments_are_formatted_in_the_producer() -> None:
    assert decode(encode(_record("%r", lambda: 1))).getMessage().startswith("<function")
    assert decode(encode(_record(_record))).getMessage().startswith("<function _record")


def test_extra_cannot_override_a_standard_field() -> None:
    value = json.loads(encode(_record("m")))
    value["extra"] = {"levelno": 1, "args": [1], "exc_info": 1, "user": "me"}
    copy = decode(json.dumps(value).encode())
    assert (copy.levelno, copy.args, copy.exc_info) == (logging.ERROR, None, None)
    assert vars(copy)["user"] == "me"


def test_minimal_record_needs_only_four_fields() -> None:
    body = b'{"name": "c", "levelno": 30, "message": "from afar 100%", "created": 1.5}'
    shown = logging.Formatter("%(levelname)s %(name)s %(msecs)03d %(message)s").format(decode(body))
    assert shown == "WARNING c 500 from afar 100%"


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"a line",
        b"\xff",
        b"[]",
        b"{}",
        b"[" * 100_000,
        b'{"name": "c", "levelno": 30, "message": "m"}',
        b'{"name": "c", "levelno": 30, "message": "m", "created": "now"}',
        b'{"name": "c", "levelno": 30, "message": "m", "created": 1e300}',
        b'{"name": "c", "levelno": 30, "message": "m", "created": NaN}',
        b'{"name": "c", "levelno": true, "message": "m", "created": 1}',
        b'{"name": "c", "levelno": 30, "message": 5, "created": 1}',
        b'{"name": "c", "levelno": 30, "message": "m", "created": 1, "lineno": []}',
    ],
)
def test_malformed_record_raises_value_error(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        decode(body)


@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ({1: "a", "1": "b"}, {"1_": "a", "1": "b"}),
        ({Path("x"): 1, "x": 2, Path("name"): 3}, {"x_": 1, "x": 2, "name_": 3}),
        ({"codes": {1: "a", "1": "b"}, "n": 1}, {"codes": "{1: 'a', '1': 'b'}", "n": 1}),
    ],
)
def test_keys_that_collide_as_strings_keep_their_values(extra: object, expected: object) -> None:
    assert json.loads(encode(_record(extra=extra)))["extra"] == expected


TEXT = st.sampled_from(["", "a", '","extra":1}', "\u00e9\u2028", "\udc80\n"])


@given(
    st.lists(
        st.fixed_dictionaries(
            {"name": TEXT, "msg": TEXT},
            optional={
                "lineno": st.sampled_from([None, 1, 2]),
                "threadName": st.none() | TEXT,
                "taskName": TEXT,
                "msecs": st.sampled_from([None, 1, 1.5]),
                "exc_text": st.just("Traceback"),
                "extra": st.just({"a": 1}),
                "nested": st.just({"a": 1, "created": 2}),
            },
        ),
        max_size=4,
    )
)
@example([{"name": "a", "msg": "a", "nested": 1}, {"name": "a", "msg": "b"}])
def test_unusual_fields_round_trip(changes: list[dict[str, object]]) -> None:
    for change in changes:
        record = logging.makeLogRecord({"levelno": 20, "msecs": 1.0, **change})
        body = encode(record)
        assert body.isascii()
        sorted_body = json.dumps(json.loads(body), sort_keys=True).encode()
        copy = decode(body)
        assert vars(copy) == vars(decode(sorted_body))
        assert all(getattr(copy, name) == change[name] for name in change.keys() - {"msecs"})


@pytest.mark.parametrize("field", ["name", "threadName", "thread", "lineno"])
def test_a_standard_field_of_another_type_keeps_its_text(field: str) -> None:
    for value in Path("worker"), b"worker", float("nan"), 1.5, 7, True, "0x7f", [1], None:
        record = _record("m")
        vars(record)[field] = value
        assert str(vars(decode(encode(record)))[field]) == str(value)


@pytest.mark.parametrize("value", [2**70, -(2**63) - 1, 0.1 + 0.2, 1e-320, 1e22, 1.0])
def test_numbers_keep_their_value_and_type(value: float) -> None:
    assert repr(vars(decode(encode(_record("m", extra={"n": value}))))["n"]) == repr(value)


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_any_buffer_can_be_decoded(kind: type) -> None:
    assert decode(kind(encode(_record("m")))).getMessage() == "m"


def test_a_subclass_of_str_is_encoded_as_a_string() -> None:
    class Safe(str):
        def __str__(self) -> str:
            return self

    assert decode(encode(_record(Safe("paid")))).getMessage() == "paid"


@pytest.mark.parametrize("amount", [Decimal("1.50"), Fraction(3, 2), float("inf")])
def test_numbers_keep_their_formatting(amount: object) -> None:
    record = _record("m", extra={"amount": amount, "extra_types": 1})
    formatter = logging.Formatter("%(amount).2f %(amount)r %(extra_types)d")
    assert formatter.format(decode(encode(record))) == formatter.format(record)


@pytest.mark.parametrize(
    "value",
    [
        datetime.datetime(2026, 1, 2, 3, 4, 5, 6, datetime.UTC),
        datetime.date(2026, 1, 2),
        datetime.time(3, 4),
        datetime.timedelta(-2, 3, 4),
        datetime.timedelta(seconds=1.5),
        uuid.UUID(int=1),
        bytes(range(256)),
        {200: (), 0.5: {(1, Decimal("1.50"))}, "3": frozenset("a")},
    ],
    ids=lambda value: type(value).__name__,
)
def test_standard_types_are_restored_at_any_depth(value: object) -> None:
    record = _record("m", extra={"top": value, "nested": [1, {"a": value}]})
    formatter = logging.Formatter("{top!r} {nested!r}", style="{")
    assert formatter.format(decode(encode(record))) == formatter.format(record)


@pytest.mark.parametrize("description", ["uuid", "other", 1, [], ["set", None], [[], 1], ["dict"]])
def test_a_value_that_does_not_fit_its_type_is_kept(description: object) -> None:
    extra = {"a": "text", "b": [[1]], "c": {"d": 1}}
    fields = {"extra": extra, "extra_types": dict.fromkeys("abcz", description)}
    record = decode(json.dumps(json.loads(encode(_record("m"))) | fields).encode())
    assert {name: vars(record)[name] for name in extra} == extra


def test_a_dataclass_keeps_the_attributes_that_it_shows() -> None:
    @dataclasses.dataclass(slots=True)
    class User:
        name: str
        balance: Decimal
        password: str = dataclasses.field(repr=False)

    user = User("ann", Decimal(2), "hunter2")
    body = encode(_record("login", extra={"user": user}))
    formatter = logging.Formatter("{user.name} {user.balance:.1f} {user}", style="{")
    assert formatter.format(decode(body)) == f"ann 2.0 {user}"
    assert b"hunter2" not in body
    assert b"mpqueue" not in pickle.dumps(decode(body).user)


def test_an_overridden_format_produces_the_message(open_queue: OpenQueue) -> None:
    class Redacting(QueueHandler):
        def format(self, record: logging.LogRecord) -> str:
            return super().format(record).replace("secret", "***")

    body = Redacting(open_queue()).prepare(_record("a %s", "secret", sinfo="secret"))
    assert decode(body).msg == "a ***\n***" and b"secret" not in body


@pytest.mark.parametrize("base", [enum.Enum, enum.IntEnum, enum.StrEnum, enum.Flag])
def test_an_enum_member_is_restored_if_its_class_is_known(base: type) -> None:
    kind = base(base.__name__, "AUDIT", module="this")
    body = encode(_record("m", extra={"top": kind.AUDIT, "nested": [kind.AUDIT]}))
    assert decode(body).top is decode(body).nested[0] is kind.AUDIT
    stored = type(json.loads(body)["extra"]["top"])
    assert type(decode(body.replace(b"this", b"absent")).top) is stored
    _namesake = base(base.__name__, "AUDIT", module="this")
    assert type(decode(body).top) is stored
    assert "this" not in sys.modules


def test_the_attributes_of_a_record_factory_are_kept(run_python: RunPython) -> None:
    script = """
import logging

def factory(*args, **kwargs):
    record = logging.LogRecord(*args, **kwargs)
    record.request_id = "r7"
    return record

logging.setLogRecordFactory(factory)
from mpqueue.logging import decode, encode

record = logging.root.makeRecord("app", logging.INFO, "", 1, "m", (), None)
print(decode(encode(record)).request_id)
"""
    assert run_python(script).strip() == "r7"
