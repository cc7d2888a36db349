"""`import --from` keeps the text of a litequeue message as text if the codec can store it."""

from pathlib import Path
from types import SimpleNamespace

import pytest

import mpqueue
from mpqueue.cli import main
from mpqueue.codecs import registry

PLUGINS = {
    "text": SimpleNamespace(name="text", encode=lambda text: text.encode(), decode=bytes.decode),
    "binary": SimpleNamespace(name="binary", encode=bytes, decode=bytes),
}


@pytest.fixture(autouse=True)
def plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "load_plugin", lambda _, name: PLUGINS[name])


@pytest.mark.parametrize(
    ("codec", "expected"),
    [
        ("msgpack", "[1]"),
        ("unsafe-pickle", "[1]"),
        ("json", [1]),
        ("json+zstd", [1]),
        ("bytes+zstd", b"[1]"),
        ("text", "[1]"),
        ("binary", b"[1]"),
    ],
)
def test_value_of_a_message(spool: Path, tmp_path: Path, codec: str, expected: object) -> None:
    from litequeue import LiteQueue

    old = LiteQueue(tmp_path / "old.db")
    old.put("[1]")
    old.close()
    with mpqueue.Queue(spool, codec=codec) as queue:
        assert main(["import", str(spool), "--from", str(tmp_path / "old.db")]) == 0
        assert queue.get_nowait() == expected
        queue.task_done()
