"""A check waits for every responsive server, and uses only the probes that it started."""

import threading
import time
from queue import SimpleQueue

import pytest

from mpqueue.forward import background
from mpqueue.forward.background import Peers


def test_a_distant_server_is_waited_for_in_every_check() -> None:
    def probe(peer: str) -> int:
        time.sleep(0.6)  # The simulated latency.
        return next(answers)

    answers = iter([1, 2])
    peers = Peers(probe)
    assert [peers.ask(["far"]) for _ in range(2)] == [{"far": 1}, {"far": 2}]


def test_a_late_answer_is_discarded_and_the_server_is_waited_for_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(background, "_ANSWER_WAIT_S", 0.01, raising=False)
    answers = SimpleQueue[str]()
    peers = Peers(lambda peer: answers.get())
    assert peers.ask(["a"]) == {}
    monkeypatch.setattr(background, "_ANSWER_WAIT_S", 3600)
    assert peers.ask(["a"]) == {}
    answers.put("stale")
    peers._running["a"].result()
    threading.Timer(0.05, answers.put, ["fresh"]).start()
    assert peers.ask(["a"]) == {"a": "fresh"}


def test_a_required_answer_comes_from_a_new_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    def probe(peer: str) -> str:
        if recovered:
            return "fresh"
        started.set()
        released.wait()
        return "stale"

    monkeypatch.setattr(background, "_ANSWER_WAIT_S", 0.01, raising=False)
    started, released, recovered = threading.Event(), threading.Event(), False
    peers = Peers(probe)
    assert peers.ask(["a"]) == {}
    recovered = started.wait()
    threading.Timer(0.05, released.set).start()
    assert peers.ask(["a"], lambda result: True) == {"a": "fresh"}
