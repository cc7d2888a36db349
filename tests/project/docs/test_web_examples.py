"""The example web applications queue a request body only if all of it arrived."""

import asyncio
import io
import runpy
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from mpqueue.aio import AsyncQueue
from pages import ROOT

pytestmark = pytest.mark.parametrize("complete", [True, False])


@pytest.fixture(autouse=True)
def queue_path(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MPQUEUE_PATH", str(spool))


def test_wsgi(complete: bool) -> None:
    example = runpy.run_path(str(ROOT / "docs/examples/wsgi_app.py"))
    stream = io.BytesIO(b"abcd" if complete else b"ab")
    with example["queue"] as queue:
        example["app"]({"wsgi.input": stream, "CONTENT_LENGTH": "4"}, Mock())
        assert len(queue) == int(complete)


def test_asgi(complete: bool) -> None:
    example = runpy.run_path(str(ROOT / "docs/examples/asgi_app.py"))
    messages = [
        {"type": "http.request", "body": b"ab", "more_body": True},
        {"type": "http.request", "body": b"cd"} if complete else {"type": "http.disconnect"},
    ]

    async def request() -> None:
        async with AsyncQueue(example["handle"]) as queue:
            example["app"].__globals__["queue"] = queue
            await example["app"]({"type": "http"}, AsyncMock(side_effect=messages), AsyncMock())
            assert len(queue.queue) == int(complete)

    asyncio.run(request())
