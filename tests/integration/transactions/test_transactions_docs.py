"""The examples in docs/howto/transactions.md work, and the page mentions every public name."""

import gc
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from databases import Backend
from mpqueue import inbox, outbox, pipeline

PAGE = (Path(__file__).resolve().parents[3] / "docs/howto/transactions.md").read_text()
BLOCKS = re.findall(r"^```(\w*)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture
def namespace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """Provide a global namespace and a temporary working directory for the examples."""
    monkeypatch.chdir(tmp_path)
    found: dict[str, Any] = {}
    yield found
    for value in found.values():
        if isinstance(value, mpqueue.Queue):
            value.close()
            mpqueue.destroy(value.path)
    found["connection"].close()
    found.clear()
    gc.collect()  # A connection that an example left open must not warn during a later test.


def _run(found: dict[str, Any], with_postgres: bool = False) -> None:
    for kind, block in BLOCKS:
        if kind == "python" and (with_postgres or "psycopg" not in block):
            exec(block, found)


def _bodies(queue: mpqueue.Queue) -> list[bytes]:
    with queue.consumer() as consumer:
        return [item.body for item in consumer.drain(ack="on_read")]


@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_sqlite_examples_work(namespace: dict[str, Any]) -> None:
    _run(namespace)
    rows = namespace["connection"].execute("SELECT what FROM sold").fetchall()
    assert rows == [("apples",), ("plums",), ("cherries",)]
    assert _bodies(namespace["bills"]) == [b"bill for pears"]
    assert _bodies(namespace["spool"]) == [
        b"plums",
        b'{"op":"insert","table":"sold","row":{"what":"cherries"}}',
    ]


@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_postgres_examples_work(
    namespace: dict[str, Any], postgres: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts = dict(part.split("=", 1) for part in postgres.place.split(" ", 3))
    monkeypatch.setenv("PGHOST", parts["host"])
    monkeypatch.setenv("PGUSER", parts["user"])
    monkeypatch.setenv("PGDATABASE", parts["dbname"])
    monkeypatch.setenv("PGOPTIONS", parts["options"].strip("'"))
    _run(namespace, with_postgres=True)
    assert _bodies(namespace["spool"])[-1] == b"grapes"
    assert postgres.count("sold") == 1


@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_shell_example_works(namespace: dict[str, Any], tmp_path: Path) -> None:
    _run(namespace)
    namespace["outbox"].add(b"figs")
    namespace["connection"].commit()
    lines = [line for kind, block in BLOCKS if not kind for line in block.splitlines()]
    for line in lines:
        assert line.startswith("mpqueue ")
        if "--postgres" not in line:
            arguments = line.split()[1:] + (["--until-empty"] if "relay" in line else [])
            command = [sys.executable, "-P", "-m", "mpqueue", *arguments]
            forked.run(command, check=True, cwd=tmp_path, env=dict(os.environ))
    assert _bodies(namespace["spool"])[-1] == b"figs"


def test_page_mentions_every_public_name() -> None:
    names = [name for module in (inbox, outbox, pipeline) for name in module.__all__]
    for kind in (inbox.Inbox, outbox.Outbox, outbox.Relay):
        names += [name for name in vars(kind) if not name.startswith("_")]
    assert [name for name in names if not re.search(rf"`{name}\b|\b{name}`", PAGE)] == []
