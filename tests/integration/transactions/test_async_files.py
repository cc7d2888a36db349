"""Output that was written through an asynchronous file is flushed before the item is acked."""

import asyncio
import importlib
import os
import select
from pathlib import Path
from typing import Any

import aiofiles
import pytest

import mpqueue


@pytest.mark.parametrize("mode", ["w", "wb", "w+b"])
@pytest.mark.parametrize("library", ["aiofiles", "anyio", "trio"])
def test_an_asynchronous_file_is_flushed(tmp_path: Path, library: str, mode: str) -> None:
    module, path = importlib.import_module(library), tmp_path / "out"
    open_file = module.open if library == "aiofiles" else module.open_file

    async def consume(item: Any) -> str:
        file = await open_file(path, mode)
        with item:
            await file.write(b"1" if "b" in mode else "1")
        written = path.read_text()
        await (file.close if library == "aiofiles" else file.aclose)()
        return written

    with mpqueue.Queue(tmp_path / "q") as queue, queue.consumer() as consumer:
        queue.put(b"item")
        item = consumer.reserve()
        assert (
            module.run(consume, item) if library == "trio" else asyncio.run(consume(item))
        ) == "1"


def test_an_asynchronous_pipe_is_not_flushed(tmp_path: Path) -> None:
    """A flush could block the event loop, and thus a task that reads the pipe."""
    reading, writing = os.pipe()

    async def consume(item: Any) -> None:
        async with aiofiles.open(writing, "w") as file:
            with item:
                await file.write("1")
            assert select.select([reading], [], [], 0)[0] == []

    with mpqueue.Queue(tmp_path / "q") as queue, queue.consumer() as consumer, open(reading):
        queue.put(b"item")
        asyncio.run(consume(consumer.reserve()))
