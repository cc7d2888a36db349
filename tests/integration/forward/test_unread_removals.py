"""The forwarder warns, and continues, if there is evidence that unread items were removed."""

from __future__ import annotations

import gzip
from contextlib import closing
from pathlib import Path

import pytest

from brokers import Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, broker, forward_once
from mpqueue.cli import main
from mpqueue.forward import Record, Source, open_sink

__all__ = ["broker", "forward_once"]  # fixtures


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize(
    ("reads", "kept", "unread"),
    [([2], 3, 5), ([2], 0, 8), ([0], 3, 7), ([], 3, 0), ([7], 3, 0), ([0, 10], 0, 0)],
)
def test_trimming_entries_that_no_group_has_read_is_reported(
    broker: Redis,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    capfd: pytest.CaptureFixture[str],
    reads: list[int],
    kept: int,
    unread: int,
) -> None:
    q = open_queue()
    q.put_many([b"x"] * 10)
    forward_once(broker.url)
    with broker.client() as client:
        (key,) = client.keys(f"mpq:*:{q.uuid}")
        for group, number in enumerate(reads):
            client.xgroup_create(key, group, "0")
            if number:
                client.xreadgroup(group, "reader", {key: ">"}, number)
        client.xtrim(key, kept, approximate=False)
    assert main(["forward", str(q.path), broker.url, "--check"]) == 0
    assert ("unknown: whether removed entries" in capfd.readouterr().err) == bool(unread)
    q.put(b"next")
    for options in ("", "?protocol=2", "?protocol=3"):
        text = forward_once(broker.url + options, "--strict")
        assert text.count("MINID") == text.count(f" {unread} items were removed") == bool(unread)
    assert len(q) == 0


@pytest.mark.parametrize("then", ["write", "check", "close"])
@pytest.mark.parametrize("compressed", [False, True])
def test_deleting_the_output_file_is_reported_once(
    open_queue: OpenQueue, tmp_path: Path, then: str, compressed: bool
) -> None:
    path, warnings = tmp_path / "out", list[str]()
    with closing(open_sink(f"file:{path}", on_warning=warnings.append)) as sink:
        sink.open(Source(open_queue().uuid, "spool", "host", None))
        sink.write([Record((1, 1), b"x", {}, 1e9)])
        if compressed:
            (tmp_path / "out.1.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()
        if then == "write":
            sink.write([Record((1, 2), b"x", {}, 1e9)])
        elif then == "check":
            assert sink.last_offset() == (1, 1)
            assert compressed or warnings
    assert ["was deleted" in text for text in warnings] == ([] if compressed else [True])


def test_acked_option_without_effect_is_reported(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    open_queue().put(b"x")
    assert "no effect" not in forward_once(f"file:{tmp_path}/a")
    assert "--acked resend has no effect" in forward_once(f"file:{tmp_path}/a", "--acked=resend")
    assert "no effect" not in forward_once(f"file:{tmp_path}/b", "--acked=resend")
