"""The ledger agrees with a model that stores every position, and survives being saved."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from conftest import OpenQueue
from mpqueue._core import forward_state
from mpqueue._core.forward_state import StateFile
from mpqueue._model import reconciliation
from mpqueue._model.forward_file import State, _decode
from mpqueue._model.ledger import (
    Base,
    Change,
    Kind,
    Ledger,
    Span,
    check_bases,
    offset_of,
    position_of,
    spans_of,
)
from mpqueue._model.reconciliation import Facts, Probe, Report
from mpqueue._util import sector_record
from mpqueue.cli import main

UNIVERSE = [
    position_of((epoch, seq))
    for epoch, first in ((7, 1), (9, 30))
    for seq in range(first, first + 20)
]


def members(spans: Iterable[Span]) -> set[int]:
    return {each for span in spans for each in range(span.first, span.last + 1)}


@settings(max_examples=60)
@given(st.sets(st.sampled_from(UNIVERSE), min_size=2).map(sorted), st.randoms(use_true_random=True))
def test_a_connection_resends_or_counts_what_the_sink_lacks(sent: list[int], pick: Random) -> None:
    """The first records were sent under a former name. Either name can lose its newest records."""

    def possibly_sent(after: int, until: int) -> list[Span]:
        assert after >= until
        return []

    split = pick.randint(1, len(sent) - 1)
    former, own = (part[: pick.randint(0, len(part))] for part in (sent[:split], sent[split:]))
    ledger, stored = Ledger(sent[-1]), {*former, *own}
    ledger.spans = spans_of([*map(offset_of, sent)])
    state = State("queue", "sink", "name", *offset_of(sent[-1]))
    bases, gaps = check_bases((Base(sent[split - 1], "uuid"),), lambda _: max(former, default=0))
    last = offset_of(own[-1]) if own else None
    found = Probe(state, bases, last, gaps, in_doubt=pick.random() < 0.5)
    doubted = reconciliation.doubted(ledger, found, acked := pick.choice([None, "resend"]))
    for each in doubted:
        ledger.apply(ledger.weaken(*each, Kind.PRESUMED))

    facts, spans = Facts(state, ledger, found, 0, possibly_sent), ledger.spans.copy()
    loss, hidden, report = reconciliation.assess(facts, Report(), acked, False)
    unproven = [(each - 1, each) for each in pick.sample(sorted(stored), len(stored) // 4)]
    changes, confirmed, state = reconciliation.adopt(facts, False, unproven)
    assert (ledger.spans, ledger.confirmed, confirmed, hidden) == (spans, sent[-1], sent[-1], 0)
    for change in changes:
        ledger.apply(change)
    state = reconciliation.confirm(state, ledger, found.position, 1)
    ledger.advance(found.position)
    ledger.apply(loss)
    state = reconciliation.count_lost(state, ledger, loss.lost)

    proven = {each for each in UNIVERSE if each <= ledger.sink and ledger.was_sent(each)}
    assert proven == stored - {until for _, until in unproven}
    resent = members(ledger.between(ledger.sink, ledger.confirmed))
    assert resent == {each for each in sent if each > max(stored, default=0)}
    assert state.unreported == state.lost == len(sent) - len(stored) - len(resent)
    assert (state.missing, state.receipt < 0) == (len(resent), bool(resent))
    assert report.counting(loss).total_exact == (not (doubted and loss.lost))


@pytest.mark.exhaustive
@given(st.data())
def test_each_confirmed_record_is_stored_missing_or_counted_once(data: st.DataObject) -> None:
    ledger = Ledger()
    stored: list[int] = []
    acked: set[int] = set()
    lost = 0
    for _ in range(data.draw(st.integers(1, 12))):
        del stored[max(0, len(stored) - data.draw(st.sampled_from([0, 0, 1, 3, 99]))) :]
        ledger.advance(stored[-1] if stored else 0)
        acked.update(stored)
        if ledger.sink < ledger.confirmed:
            choices = sorted(members(ledger.between(ledger.sink, ledger.confirmed)))
        else:
            choices = [each for each in UNIVERSE if each > ledger.sink and each not in acked][:8]
        batch = [each for each in choices if data.draw(st.booleans())]
        change = ledger.offer(spans_of([*map(offset_of, batch)])) if batch else ledger.write_off()
        ledger.apply(change)
        lost += change.lost
        assert change.exact
        stored += batch[: data.draw(st.integers(0, 8))]
        if stored and data.draw(st.booleans()):  # Otherwise the confirmation is lost.
            ledger.advance(stored[-1])
            acked.update(stored)

        assert members(ledger.between(0, ledger.sink)) == {*stored} - {
            each for each in stored if each > ledger.sink
        }
        assert len(acked) == lost + len(members(ledger.between(0, ledger.confirmed)))
        assert {each for each in UNIVERSE if ledger.was_sent(each)} == members(ledger.spans)


@pytest.mark.extended
@given(st.sets(st.sampled_from(UNIVERSE), min_size=1), st.integers(0, 5), st.integers(0, 39))
def test_a_summary_never_undercounts_or_lets_an_item_be_skipped(
    sent: set[int], keep: int, index: int
) -> None:
    ledger = Ledger()
    ledger.apply(ledger.offer(spans_of([*map(offset_of, sorted(sent))])))
    ledger.advance(max(sent))
    ledger.summarize(keep)
    assert len(ledger.spans) <= keep + 1
    assert {each for each in UNIVERSE if ledger.was_sent(each)} <= sent
    ledger.advance(UNIVERSE[index])
    change, lost = ledger.write_off(), sum(each > UNIVERSE[index] for each in sent)
    assert change.lost == lost if change.exact else change.lost >= lost


def test_the_file_stays_small_and_restores_the_ledger(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward_state, "MAX_SPANS", 10)
    monkeypatch.setattr(forward_state, "_REWRITE_BYTES", 1000)
    q = open_queue()
    with contextlib.closing(StateFile(q)) as file:
        for seq in range(2, 600, 2):
            file.apply(Change(seq - 2, seq, [Span(seq, seq, 1)]))
            file.ledger.advance(seq)
            file.save(file.state)
    with contextlib.closing(StateFile(q)) as loaded:
        assert (loaded.ledger.spans, loaded.incomplete) == (file.ledger.spans, False)
        assert loaded.ledger.spans[0].kind == Kind.SUMMARY
        assert sum(span.records for span in loaded.ledger.spans) == 299
        assert loaded.state.size < 2000


def test_the_file_stays_small_across_short_runs(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward_state, "MAX_SPANS", 10)
    monkeypatch.setattr(forward_state, "_REWRITE_BYTES", 1000)
    q = open_queue()
    for end in range(60, 660, 60):
        with contextlib.closing(StateFile(q)) as file:
            spans = [Span(seq, seq, 1) for seq in range(end - 58, end + 1, 2)]
            file.apply(Change(end - 60, end, spans))
            file.ledger.advance(end)
            file.save(file.state._replace(seq=end))
    assert Path(q.path, "forward").stat().st_size < 2000
    assert sum(span.records for span in file.ledger.spans) == 300


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("header", "the header is corrupt"),
        ("journal", "sent items in this file is corrupt or truncated"),
        ("truncated", "sent items in this file is corrupt or truncated"),
        ("foreign", "belongs to another queue"),
        ("unreported", "the sink lost 3 items"),
    ],
)
def test_verify_and_doctor_report_problems_in_the_file(
    open_queue: OpenQueue, spool: Path, capfd: pytest.CaptureFixture[str], fault: str, message: str
) -> None:
    def output(command: str) -> str:
        main([command, str(spool), "--json"])
        return capfd.readouterr().out

    open_queue().put(b"1")
    assert main(["forward", str(spool), f"file:{spool}.out", "--once"]) == 0
    assert '"forward"' not in output("verify")
    data = bytearray((spool / "forward").read_bytes())
    state = sector_record.unpack(bytes(data[: sector_record.SIZE]), dict)
    if fault == "truncated":
        del data[-1]
    elif fault in ("header", "journal"):
        data[20 if fault == "header" else -5] ^= 1
    else:
        change = {"queue": "0" * 32} if fault == "foreign" else {"unreported": 3}
        data[: sector_record.SIZE] = sector_record.pack({**state, **change})
    (spool / "forward").write_bytes(data)
    assert message in output("verify")
    assert message in output("doctor")


def test_the_largest_state_fits_in_a_sector() -> None:
    counts = dict.fromkeys(State._fields, 10**13 - 1)
    epochs = dict.fromkeys(("epoch", "offered_epoch", "origin", "running"), 10**16 - 1)
    rest = {"queue": "0" * 32, "sink": "0" * 16, "name": "n" * 64, "size": 10**8}
    rest["in_doubt"] = 99_999
    rest |= {"since": 0, "receipt": -(2**192)}  # The forwarder resets `since` before it saves.
    state = State(**{**counts, **epochs, **rest, "offered_time": 1798251194.0755923})
    for each in (state, state._replace(receipt=~state.receipt), state._replace(missing=0)):
        assert sector_record.unpack(each.pack(), _decode) == each
