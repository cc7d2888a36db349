"""An item keeps its `once-id` when subcommands decrypt it, encrypt it, or both."""

import os
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from forked_cli import run_cli
from instruments import exhaustive
from mpqueue import codecs, pipeline
from mpqueue._model import once


def open_queue(path: str, encrypted: bool) -> mpqueue.Queue[Any]:
    codec = codecs.Aes("bytes", key_file="keys") if encrypted else "bytes"
    return mpqueue.Queue(path, codec=codec, key_window=100)


def run(line: str, encrypted: bool, stdin: bytes = b"") -> bytes:
    done = run_cli(*line.split(), *["--key-file", "keys"] * encrypted, stdin=stdin, cwd=Path.cwd())
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("read", "write"),
    [
        ("export old", "import new"),
        ("export old --frame full", "import new --frame full"),
        ("get old -n all --jsonl --allow-plaintext", "put new --jsonl"),
        ("forward old file:sent --once", "put new --jsonl"),
    ],
)
@pytest.mark.parametrize("encrypted", [(True, True), *exhaustive((False, True))])
@pytest.mark.extended
def test_copies_keep_their_identities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: str, write: str, encrypted: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("keys").write_text(f"1 {os.urandom(32).hex()}\n")
    Path("keys").chmod(0o600)
    with open_queue("input", False) as source, open_queue("old", encrypted[0]) as old:
        source.put(b"order")
        with source.consumer() as consumer, consumer.reserve() as item:
            pipeline.put(item, old, b"bill", part="", headers={"user": "1"})
        with mpqueue.inspect("old") as view:
            [original] = view.items()
        old.put(b"another bill", headers=original.headers)
    open_queue("new", encrypted[1]).close()

    data = run(read, encrypted[0]) or Path("sent").read_bytes()
    for _ in range(2 if write.startswith("import") else 1):  # A repeated import adds nothing.
        run(write, encrypted[1], data)

    with open_queue("new", encrypted[1]) as new, new.consumer() as consumer:
        output, other = consumer.reserve_many(10)
        assert pipeline.identity(output) == original.headers[once.ID] != pipeline.identity(other)
        assert once.digest(b"bill", output.headers) not in output.headers[once.CHECK]
        consumer.ack_many([output, other])
