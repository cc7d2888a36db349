"""The ledger and the decisions that use it agree with a model that stores every position."""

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
from mpqueue._model.forwarding import reconciliation
from mpqueue._model.forwarding.bases import Base, check_bases, watches_for
from mpqueue._model.forwarding.forward_file import ALL_NAMES, State, _decode, scope_of
from mpqueue._model.forwarding.ledger import (
    Change,
    Kind,
    Ledger,
    Span,
    offset_of,
    position_of,
    spans_of,
)
from mpqueue._model.forwarding.messages import Doubt, Report
from mpqueue._model.forwarding.questions import Questions
from mpqueue._model.forwarding.reconciliation import Action, Facts, Options, Outcome, Probe
from mpqueue._util import sector_record
from mpqueue.cli import main

UNIVERSE = [
    position_of((epoch, seq))
    for epoch, first in ((7, 1), (9, 30))
    for seq in range(first, first + 20)
]


def members(spans: Iterable[Span]) -> set[int]:
    return {each for span in spans for each in range(span.first, span.last + 1)}


def possibly_sent(after: int, until: int) -> list[Span]:
    return Span(UNIVERSE[0], UNIVERSE[-1], len(UNIVERSE), Kind.SUMMARY).clip(after, until)


def having_sent(sent: list[int]) -> Facts:
    ledger = Ledger(sent[-1])
    ledger.spans = spans_of([*map(offset_of, sent)])
    return Facts(State("queue", "sink", "name", *offset_of(sent[-1])), ledger, possibly_sent)


SENT = st.sets(st.sampled_from(UNIVERSE), min_size=2).map(sorted)
NEXT_PUT = offset_of(UNIVERSE[-1] + 1)


@settings(max_examples=60)
@given(SENT, st.randoms(use_true_random=True))
def test_a_connection_resends_or_counts_what_the_sink_lacks(sent: list[int], pick: Random) -> None:
    """The first records were sent under a former name. Either name can lose its newest records."""
    split = pick.randint(1, len(sent) - 1)
    former, own = (part[: pick.randint(0, len(part))] for part in (sent[:split], sent[split:]))
    facts, stored = having_sent(sent), {*former, *own}
    ledger, spans = facts.ledger, facts.ledger.spans.copy()
    base = Base(sent[split - 1], "uuid", receipt=1)
    bases, gaps = check_bases((base,), lambda _: (max(former, default=0), 2))
    assert [each.receipt for each in bases] == [~2 if gaps else 2] * bool(former)
    last = offset_of(own[-1]) if own else None
    found = Probe(facts.before, bases, last, gaps, has_sent=True, next_put=NEXT_PUT)
    questions = Questions(pick.choice([None, "resend"]), doubt=pick.randint(0, 1))
    outcome = reconciliation.decide(facts, found, Options(questions), Report())
    unproven = [(each - 1, each) for each in pick.sample(sorted(stored), len(stored) // 4)]
    changes, confirmed, state = reconciliation.adopt(facts, outcome.found, unproven)
    assert (ledger.spans, ledger.confirmed, confirmed) == (spans, sent[-1], sent[-1])
    for change in changes:
        ledger.apply(change)
    state = reconciliation.confirm(state, ledger, found.position, 1)
    ledger.advance(found.position)
    ledger.apply(loss := outcome.loss)
    state = reconciliation.count_lost(state, ledger, loss.lost)

    proven = {each for each in UNIVERSE if each <= ledger.sink and ledger.was_sent(each)}
    assert proven == stored - {until for _, until in unproven}
    resent = members(ledger.between(ledger.sink, ledger.confirmed))
    assert resent == {each for each in sent if each > max(stored, default=0)}
    assert state.unreported == state.lost == len(sent) - len(stored) - len(resent)
    assert (state.missing, state.receipt < 0) == (len(resent), bool(resent))
    assert outcome.report.counting(loss).total_exact == (not (outcome.doubted and loss.lost))
    expected = Action.COUNT_LOSS if state.lost else Action.RESEND if resent else Action.CONTINUE
    assert outcome.action is expected


@settings(max_examples=60)
@given(SENT, st.randoms(use_true_random=True))
def test_a_written_off_record_is_counted_again_when_it_is_lost(
    sent: list[int], pick: Random
) -> None:
    """The sink has every record under a former name. Only some of them could be resent."""
    base = Base(sent[-1], "uuid", name="former")
    watches = watches_for(having_sent(sent).ledger, (base,), 0, "sink")
    resent = sorted({*pick.sample(sent, pick.randint(0, len(sent))), sent[-1]})
    facts, stored = having_sent(resent), sent[-1]
    for end in sorted(pick.choices([0, *sent], k=3), reverse=True):
        watched = [(watch, end) for watch in watches]
        found = Probe(facts.before, (), facts.before.offset, next_put=NEXT_PUT, watched=watched)
        outcome = reconciliation.decide(facts, found, Options(Questions()), Report())
        lost = sum(end < each <= stored for each in {*sent} - {*resent})
        assert lost <= outcome.loss.lost <= (len(sent) - len(resent)) * (end < stored)
        watches, stored = list(outcome.watches), end


def ambiguous(sent: list[int], signs: set[str]) -> tuple[Facts, Probe]:
    """Return observations of a sink that has the last confirmed record, or a foreign one after it.

    Each of `signs` adds a reason to doubt that the sink has the earlier records.
    """
    facts = having_sent(sent)._replace(bases_lost="outdated ledger" in signs)
    last = sent[-1] + ("foreign record" in signs)
    found = Probe(facts.before, (), offset_of(last), has_sent=True, next_put=(10, 1))
    found = found._replace(oldest_queued=last + 1, restored="restored queue" in signs)
    if "former name" in signs:
        gone = reconciliation.gone(Base(sent[0], "uuid", name="former"), "uuid")
        found = found._replace(gaps=[(0, sent[0])], gone=[gone])
    if "previous sink" in signs:
        before = facts.before._replace(sink="other", missing=len(sent))
        facts = facts._replace(before=before, has_departures=True)
    return facts, found


SIGNS = ["outdated ledger", "foreign record", "former name", "restored queue", "previous sink"]


@settings(max_examples=60)
@given(SENT, st.sets(st.sampled_from(SIGNS), min_size=1))
def test_an_ambiguous_state_is_never_skipped(sent: list[int], signs: set[str]) -> None:
    def decide(acked: str | None, reported: set[int]) -> Outcome:
        switching = "previous sink" in signs
        questions = Questions(acked, skippable=frozenset(reported), switching=switching)
        return reconciliation.decide(facts, found, Options(questions), Report())

    facts, found = ambiguous(sent, signs)
    assert decide(None, set()).action is Action.REFUSE
    assert decide("resend", set()).action in (Action.REFUSE, Action.COUNT_LOSS)
    # "skip" dismisses each problem only after a refusal has shown it, and never a restore.
    reported: set[int] = set()
    for _ in signs:
        outcome = decide("skip" if reported else None, reported)
        assert outcome.refusal
        reported.add(outcome.questions.hash_of(outcome.refusal.summary))
    assert (decide("skip", reported).action is Action.REFUSE) == ("restored queue" in signs)
    if len(signs) > 1 or "previous sink" in signs:
        assert decide("skip", set()).action is Action.REFUSE


DOUBTS = st.tuples(st.sampled_from(Doubt), st.sampled_from("ab"))


@settings(max_examples=60)
@given(
    st.lists(DOUBTS, min_size=1),
    st.lists(DOUBTS, max_size=2),
    st.sampled_from([None, "skip", "resend"]),
    st.sampled_from(["unchanged", "switching", "renaming", "no ledger"]),
)
def test_skip_dismisses_only_the_doubts_of_a_sink_that_were_shown(
    raised: list[tuple[Doubt, str]], shown: list[tuple[Doubt, str]], acked: str | None, run: str
) -> None:
    def identity(doubt: Doubt, name: str) -> object:
        return doubt if doubt in (Doubt.STORAGE, Doubt.FORMER_PRIMARY) else (doubt, name)

    hashes = frozenset(Questions().hash_of(each.value.format(name, "u")) for each, name in shown)
    switching, renaming = run in ("switching", "renaming"), run == "renaming"
    questions = Questions(acked, skippable=hashes, switching=switching, renaming=renaming)
    answers = []
    for doubt, name in raised:
        questions, answer = questions.ask_for_sink(doubt, "u", name, run != "no ledger")
        answers.append(answer)
    # If nothing was shown, "skip" answers the first question, which may concern the missing ledger.
    reserved = switching or (run == "no ledger" and raised[0][0] is not Doubt.FORMER_PRIMARY)
    skippable = {identity(*each) for each in (shown if shown or reserved else raised[:1])}
    for (doubt, name), answer in zip(raised, answers, strict=True):
        is_loss = doubt is not Doubt.FORMER_PRIMARY
        dismissed = identity(doubt, name) in skippable and not (renaming and is_loss)
        assert answer == (acked if dismissed or acked != "skip" else None)
        # The saved scope makes later runs repeat the question for every name that it can affect.
        for each in ("ab" if doubt is Doubt.STORAGE else name) if is_loss else ():
            assert questions.doubt in (ALL_NAMES, scope_of("u", each))
    assert bool(questions.doubt) == any(each is not Doubt.FORMER_PRIMARY for each, _ in raised)


@settings(max_examples=60)
@given(SENT, st.integers(1, 30), st.sampled_from([None, "skip", "resend"]), st.booleans())
def test_no_option_resumes_after_an_item_that_was_not_sent(
    sent: list[int], ahead: int, acked: str | None, trust_backup: bool
) -> None:
    facts = having_sent(sent)
    found = Probe(facts.before, (), offset_of(sent[-1] + ahead), has_sent=True, next_put=NEXT_PUT)
    options = Options(Questions(acked, skippable=None), trust_backup)
    found = found._replace(oldest_queued=sent[-1] + 1)
    outcome = reconciliation.decide(facts, found, options, Report())
    assert (outcome.action, outcome.is_question) == (Action.REFUSE, False)


@pytest.mark.parametrize("acked", [None, "skip", "resend"])
def test_acked_items_without_a_ledger_are_skipped_only_on_request(acked: str | None) -> None:
    facts = Facts(State("queue"), Ledger(), possibly_sent)
    found = Probe(State("queue", "sink", "name"), (), resolved=UNIVERSE[5])
    outcome = reconciliation.decide(facts, found, Options(Questions(acked)), Report())
    expected = {None: Action.REFUSE, "skip": Action.CONTINUE, "resend": Action.RESEND}
    assert outcome.action is expected[acked]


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
        ("unreported", "the destination lost 3 items"),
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
    state = sector_record.unpack(bytes(data[: sector_record.SIZE]), _decode)
    if fault == "truncated":
        del data[-1]
    elif fault in ("header", "journal"):
        data[20 if fault == "header" else -5] ^= 1
    else:
        change = {"queue": "0" * 32} if fault == "foreign" else {"unreported": 3}
        data[: sector_record.SIZE] = state._replace(**change).pack()
    (spool / "forward").write_bytes(data)
    assert message in output("verify")
    assert message in output("doctor")


def test_a_header_with_separate_fields_is_accepted() -> None:
    state = State("0" * 32, "sink", "name", epoch=1, seq=5, sent=5, lost=2, unreported=1)
    assert sector_record.unpack(sector_record.pack(state._asdict()), _decode) == state


def test_the_largest_state_fits_in_a_sector() -> None:
    counts = dict.fromkeys(State._fields, 10**13 - 1)
    epochs = dict.fromkeys(("epoch", "offered_epoch", "origin", "running", "reboot"), 10**16 - 1)
    rest = {"queue": "0" * 32, "sink": "0" * 16, "name": "n" * 64, "size": 10**8}
    rest["in_doubt"] = 99_999
    rest |= {"since": 0, "receipt": -(2**216)}  # The forwarder resets `since` before it saves.
    state = State(**{**counts, **epochs, **rest, "offered_time": 1798251194.0755923})
    for each in (state, state._replace(receipt=~state.receipt)):
        assert sector_record.unpack(each.pack(), _decode) == each
