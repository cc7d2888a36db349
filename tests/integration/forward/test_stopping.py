"""SIGTERM lets the forwarder finish its current batch, but only for a limited time."""

import json
import shlex
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import pytest

from conftest import OpenQueue
from mpqueue.cli import main
from mpqueue.cli.support import signals
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.forward import Forwarder, Record
from test_forwarder import MemorySink


@pytest.mark.parametrize("signaled", [0, 1, 2])
def test_the_next_run_does_not_repeat_the_batch(
    open_queue: OpenQueue, tmp_path: Path, signaled: int
) -> None:
    (q := open_queue()).put_many([b"0", b"1", b"2"])
    path = shlex.quote(str(out := tmp_path / "out"))
    url = f"exec:cat >>{path}; n=$(wc -l <{path}); [ $n != {signaled + 1} ] || kill $PPID"
    command = ["forward", q.path, url, "--batch", "1"]
    with mock.patch.object(signals, "_DEFERRAL_MAX_S", 600):
        assert (main(command), len(q)) == (0, 2 - signaled)
    assert main([*command, "--once"]) == 0
    assert [json.loads(line)["body"] for line in out.read_text().splitlines()] == ["0", "1", "2"]


@pytest.mark.parametrize(("name", "limit", "status"), [("TERM", 0.1, 0), ("INT", 600, 130)])
def test_a_write_that_hangs_is_interrupted(
    open_queue: OpenQueue, name: str, limit: float, status: int
) -> None:
    (q := open_queue()).put(b"item")
    url = f"exec:cat >/dev/null; kill -{name} $PPID; sleep 600"
    with mock.patch.object(signals, "_DEFERRAL_MAX_S", limit):
        assert (main(["forward", q.path, url, "--timeout", "10m"]), len(q)) == (status, 1)


def test_the_batch_is_acked_even_if_the_next_one_was_prefetched(open_queue: OpenQueue) -> None:
    class Prefetching(MemorySink):
        prefetch = list

        def write(self, batch: Sequence[Record]) -> int:
            assert self.prefetch()
            running._deferral.pending = Terminated()
            return super().write(batch)

    (q := open_queue()).put_many([b"0", b"1", b"2"])
    running = Forwarder(q, sink := Prefetching(), batch=1)
    with pytest.raises(Terminated):
        running.run()
    assert (sink.bodies(), len(q)) == ([b"0"], 2)
