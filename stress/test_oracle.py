"""Test that the oracle detects each kind of violation in hand-written ledgers."""

import random
from pathlib import Path

import pytest

import oracle
from scenario import CYCLE, FEATURES, POLICIES, Scenario

PLAIN, EVERYTHING = Scenario(), Scenario(frozenset(FEATURES))
GOOD = {
    "producer-1": "a 0 1 10\na 1 2 11\n",
    "cli-2": "13\n1",  # the second line was cut short by a kill
    "consumer-3": "r 100\nd 101 10 1 1 0\nk 102 10\nd 103 11 1 1 1\n",
    "consumer-4": "r 200\nd 201 11 2 1 1\nd 201 12 1 1 2\nn 202 12\nd 203 12 2 1 2\nk 204 11\n"
    "k 204 12\nd 205 13 1 2 0\nk 206 13\n",
    "boots": "",
}


def _judge(directory: Path, scenario: Scenario = PLAIN, /, **changed: str) -> list[str]:
    for name, text in {**GOOD, **{key.replace("_", "-"): t for key, t in changed.items()}}.items():
        (directory / name).write_text(text)
    return oracle.judge(directory, scenario).violations


def test_a_good_storm_has_no_violations(tmp_path: Path) -> None:
    assert _judge(tmp_path) == []


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"producer-1": "a 0 1 10\na 1 3 11\n"}, "LOST: producer 1 item 3 seq 13"),
        ({"cli-2": "13\n14\n"}, "LOST: producer 2 item 1 seq 14"),
        ({"producer-1": "a 0 1 10\na 1 2 12\n"}, "put returned seq 12, delivered as 11"),
        ({"consumer-3": "r 100\nd 101 10 1 -1 -1\n"}, "the body is corrupt"),
        ({"consumer-3": GOOD["consumer-3"] + "d 104 11 2 1 1\n"}, "without a nack"),
        ({"consumer-3": GOOD["consumer-3"] + "k 104 11\n"}, "delivered again after its ack"),
        ({"consumer-3": GOOD["consumer-3"] + "d 300 14 1 1 3\n"}, "at the same time"),
        ({"consumer-3": GOOD["consumer-3"] + "d 104 14 1 1 3\n"}, "first delivered after seq 14"),
        ({"consumer-3": "r 100\nd 101 10 1 1 1\nd 103 11 1 1 0\n"}, "item 0 out of order"),
        ({"consumer-3": "r 100\nd 101 10 1 1 0\nd 103 11 5 1 1\n"}, "attempts 2 did not grow"),
        ({"consumer-3": "r 100\nd 101 10 1 1 0\nd 102 11 1 1 0\n"}, "two seqs"),
        ({"consumer-5": "r 300\nd 301 20 1 1 0 10\nk 302 20\n"}, "two seqs"),
        ({"producer-1": "x 0 1 0\n"}, "its put was refused"),
        ({"producer-1": "w 0 1 9000000\n"}, "before it was due"),
        ({"producer-5": "s 7 1 20\n", "producer-6": "s 7 1 21\n"}, "key 7: accepted twice"),
    ],
)
def test_violation_is_detected(tmp_path: Path, changed: dict[str, str], message: str) -> None:
    assert any(message in text for text in _judge(tmp_path, **changed))


def test_reboot_may_undo_an_ack_except_under_sync(tmp_path: Path) -> None:
    acked = {"consumer-3": GOOD["consumer-3"] + "k 104 11\n", "boots": "b 150\n"}
    assert _judge(tmp_path, **acked) == []
    assert _judge(tmp_path, Scenario(durability="sync"), **acked) != []


@pytest.mark.parametrize(
    ("then", "lost"),
    [
        ("", True),
        ("n 102 10\n", True),
        ("t 102 10\ne 103 10\n", True),
        ("t 102 10\nd 103 10 2 1 0\n", True),
        ("t 102 10\n", False),
        ("n 102 10\nd 103 20 2 1 0 10\nk 104 20\n", False),
    ],
)
def test_only_an_ack_removes_an_item(tmp_path: Path, then: str, lost: bool) -> None:
    found = _judge(tmp_path, EVERYTHING, consumer_3="r 100\nd 101 10 1 1 0\n" + then)
    assert found == ["LOST: producer 1 item 0 was delivered but never acked"] * lost


_MS = 1_000_000
_LATER_ITEM = f"q {900 * _MS}\nd {901 * _MS} 21 1 5 1\nk {902 * _MS} 21\n"
_TIMEOUTS = f"i {900 * _MS}\n" * (oracle.TIMEOUTS_ALLOWED + 1)


@pytest.mark.parametrize("meanwhile", [_LATER_ITEM, _TIMEOUTS], ids=["overtaken", "timeouts"])
@pytest.mark.parametrize("retried", [False, True])
@pytest.mark.parametrize("delay_ms", [100, 950])
def test_a_ready_item_that_is_withheld_is_detected(
    tmp_path: Path, meanwhile: str, retried: bool, delay_ms: int
) -> None:
    first = f"q 301\nd 302 20 1 5 0\nn 303 20\nf 304 20 {delay_ms * _MS}\n" * retried
    last = f"q {2000 * _MS}\nd {2001 * _MS} 20 {1 + retried} 5 0\nk {2002 * _MS} 20\n"
    put = "a 0 1 20 250\n" if retried else f"w 0 1 250\na 0 1 20 {delay_ms * _MS}\n"
    found = _judge(tmp_path, producer_5=put, consumer_6="r 300\n" + first + meanwhile + last)
    assert [text[:17] for text in found] == ["seq 20: was ready"] * (delay_ms == 100)


def test_every_run_covers_all_features_all_policies_and_the_defaults() -> None:
    for first in range(100):
        run = [Scenario.from_seed(first + i) for i in range(CYCLE)]
        assert all({each.uses(name) for each in run} == {True, False} for name in FEATURES)
        assert {each.durability for each in run} == set(POLICIES)
        assert {"durability": "group"} in [each.options(random.Random(0)) for each in run]
        assert sum(each.steady for each in run) == 1
