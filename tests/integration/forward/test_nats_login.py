"""A failed NATS login ends after a limited number of attempts."""

import asyncio
import json
from contextlib import AsyncExitStack, closing, suppress
from typing import Any
from unittest import mock

import pytest

from mpqueue.forward import SinkRefused, SinkUnavailable, Source, open_sink

pytest.importorskip("nats")


def log_in(login: str, reply: bytes, error: type[Exception]) -> list[Any]:
    """Log in to one of three servers that advertise each other. Return the attempted addresses."""
    hosts: list[str] = []
    attempts: list[Any] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        attempts.append(writer.get_extra_info("sockname"))
        info = {"connect_urls": hosts if len(attempts) < 50 else []}  # This ends a failing test.
        with closing(writer), suppress(OSError):
            writer.write(b"INFO %b\r\n" % json.dumps(info).encode())
            await reader.readuntil(b"PING\r\n")
            writer.write(b"-ERR '%b'\r\n" % reply)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            for _ in range(3):
                server = await asyncio.start_server(serve, "127.0.0.1", 0)
                await stack.enter_async_context(server)
                hosts.append(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            with closing(open_sink(f"nats://{login}{hosts[0]}")) as sink, pytest.raises(error):
                await asyncio.to_thread(sink.open, Source("0" * 32, "name", "host", None))

    asyncio.run(run())
    return attempts


@pytest.mark.parametrize(
    ("login", "reply", "error"),
    [
        ("me:wrong@", b"Authorization Violation", SinkRefused),
        ("token@", b"Authorization Violation", SinkRefused),
        ("", b"maximum connections exceeded", SinkUnavailable),
    ],
)
def test_advertised_servers_are_not_retried_forever(
    login: str, reply: bytes, error: type[Exception]
) -> None:
    attempts = log_in(login, reply, error)
    assert len(set(attempts)) == 3
    assert len(attempts) <= 8


def test_a_failed_connection_is_aborted_because_a_tls_shutdown_waits_for_the_server() -> None:
    aborted = []

    def close(transport: Any) -> None:
        aborted.append(transport._io_writer.is_closing())
        transport._io_writer.close()

    with mock.patch("nats.aio.transport.TcpTransport.close", close):
        log_in("", b"Authorization Violation", SinkRefused)
    assert set(aborted) == {True}
