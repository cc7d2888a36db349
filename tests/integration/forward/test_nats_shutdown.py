"""An interrupted NATS sink closes without hanging or printing a traceback."""

import asyncio
import gc
import signal
import threading
from contextlib import closing, suppress
from typing import Any
from unittest import mock

import pytest

from mpqueue.forward import Source, open_sink

pytest.importorskip("nats")
from mpqueue.forward.nats import servers, timeout


def test_close_does_not_wait_for_a_thread_that_never_started() -> None:
    sink: Any = open_sink("nats://127.0.0.1:1")
    interrupted = mock.patch("threading.Thread.start", side_effect=KeyboardInterrupt)
    with interrupted, pytest.raises(KeyboardInterrupt):
        sink.open(Source("0" * 32, "spool", "host", None))
    hang = AssertionError("no thread runs the event loop")
    with (
        closing(sink._background.loop),
        mock.patch("asyncio.run_coroutine_threadsafe", side_effect=hang),
    ):
        sink.close()


@pytest.mark.parametrize("guard", ["unless_stalled", "unless_server_gone"])
def test_the_error_of_an_abandoned_request_is_not_logged(
    guard: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def request() -> None:
        try:
            started.set()
            await asyncio.Future()
        except asyncio.CancelledError:  # The client ignores a cancellation during a flush.
            raise ConnectionError from None

    async def interrupt() -> None:
        client = mock.MagicMock(is_closed=False)
        argument = 3600 if guard == "unless_stalled" else mock.AsyncMock()
        task = asyncio.create_task(getattr(timeout, guard)(client, request(), argument))
        await started.wait()
        task.cancel()
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    started = asyncio.Event()
    asyncio.run(interrupt())
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_a_disconnect_with_unsent_messages_does_not_fail_a_background_task() -> None:
    async def disconnect() -> None:
        client: Any = servers.Client()
        client.options["allow_reconnect"] = False
        client._status, client._current_server = client.CONNECTED, mock.Mock()
        client._transport = mock.Mock(drain=mock.AsyncMock(side_effect=BrokenPipeError))
        client._pending, client._pending_data_size = [b"x"], 1
        await client._process_op_err(BrokenPipeError())
        assert client.is_closed

    asyncio.run(disconnect())


def test_work_that_outlives_an_interrupted_connection_logs_no_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def connect() -> None:
        sink._client = mock.Mock(drop=drop)
        tasks.append(asyncio.current_task())
        try:
            asyncio.get_running_loop().call_soon(started.set)
            await asyncio.Future()
        except asyncio.CancelledError:  # The client ignores a cancellation during a flush.
            await dropped.wait()
            raise ConnectionError from None

    async def drop(timeout_s: float) -> None:
        dropped.set()
        await asyncio.wait([tasks.pop()])

    def interrupt(*_: object) -> None:
        started.wait()
        raise KeyboardInterrupt

    started, dropped = threading.Event(), asyncio.Event()
    tasks: list[Any] = []
    sink: Any = open_sink("nats://127.0.0.1:1")
    sink._connect = connect
    with mock.patch("concurrent.futures.Future.result", interrupt), suppress(KeyboardInterrupt):
        sink.open(Source("0" * 32, "spool", "host", None))
    sink.close()
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_a_signal_does_not_interrupt_the_construction_of_the_event_loop() -> None:
    def construct() -> asyncio.AbstractEventLoop:
        signal.raise_signal(signal.SIGINT)
        loops.append(original())
        return loops[0]

    original, loops = asyncio.new_event_loop, list[asyncio.AbstractEventLoop]()
    sink = open_sink("nats://127.0.0.1:1")
    with mock.patch("asyncio.new_event_loop", construct), pytest.raises(KeyboardInterrupt):
        sink.open(Source("0" * 32, "spool", "host", None))
    assert loops
    loops[0].close()
