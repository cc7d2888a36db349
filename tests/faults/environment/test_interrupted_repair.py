"""A repair reports the items that an interrupted repair removed."""

from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli


@pytest.mark.extended
@pytest.mark.parametrize("dead", [False, True])
def test_a_second_repair_reports_the_loss(spool: Path, dead: bool) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put_many([b"first", b"second"])
        for _ in range(2 if dead else 0):
            consumer.reserve().dead_letter()
    (segment,) = (spool / "dead" if dead else spool).glob("segment-*")
    with segment.open("r+b") as file:
        file.seek(file.read(1 << 16).index(b"first"))
        file.write(b"x")
    mpqueue.repair(spool)  # Like an interrupted command, this call prints no report.
    result = run_cli("repair", spool)
    assert result.returncode == 0
    assert b"1 item was recorded as lost before this repair" in result.stderr
    assert b"no further items were lost" in result.stdout
