"""The NATS sink handles a TLS connection that stalls or fails before the login is complete."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from unittest import mock

import pytest

from mpqueue.forward import SinkUnavailable, Source, open_sink

pytest.importorskip("nats")

GREETING = b'INFO {"tls_required": true}\r\n'
SOURCE = Source("0" * 32, "name", "host", None)


@pytest.fixture
def context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """Provide a server context with a self-signed certificate that the sink trusts."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key, name = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=test")
    period = datetime(2000, 1, 1), datetime(2999, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *period)
    hosts = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    (path := tmp_path / "server.pem").write_bytes(
        builder.add_extension(hosts, critical=False).sign(key, None).public_bytes(Encoding.PEM)
        + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    (result := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(path)
    return result


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


def connection_error(listener: socket.socket, handle: Callable[[socket.socket], object]) -> str:
    """Return the error that the sink reports if `handle` serves each connection."""

    def serve() -> None:
        while True:
            with listener.accept()[0] as sock, suppress(OSError):
                handle(sock)

    sink = open_sink(f"tls://127.0.0.1:{listener.getsockname()[1]}")
    with ThreadPoolExecutor() as pool:
        pool.submit(serve)
        try:
            with closing(sink), pytest.raises(SinkUnavailable) as caught:
                sink.open(SOURCE)
        finally:
            listener.shutdown(socket.SHUT_RDWR)
    return str(caught.value)


@pytest.mark.extended
@pytest.mark.parametrize("trusted", [True, False])
def test_a_failed_login_names_its_cause(
    listener: socket.socket,
    context: ssl.SSLContext,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    trusted: bool,
) -> None:
    def close_after_login(sock: socket.socket) -> None:
        sock.sendall(GREETING)
        with context.wrap_socket(sock, server_side=True) as secure, secure.makefile("rb") as lines:
            assert b"PING\r\n" in lines

    if not trusted:
        monkeypatch.delenv("SSL_CERT_FILE")
    cause = "closed during the login" if trusted else "SSL_CERT_FILE"
    assert cause in connection_error(listener, close_after_login)
    assert not caplog.messages


def test_a_missing_greeting_names_handshake_first(listener: socket.socket) -> None:
    assert "handshake_first" in connection_error(listener, socket.socket.close)


def test_a_demand_for_a_client_certificate_has_a_remedy() -> None:
    from mpqueue.forward.nats.errors import sink_error

    error = ssl.SSLError(1, "[SSL: TLSV13_ALERT_CERTIFICATE_REQUIRED]")
    assert "cannot present" in str(sink_error(error))


def test_a_stalled_handshake_does_not_delay_a_disconnect(listener: socket.socket) -> None:
    from mpqueue.forward.nats.servers import Client, connect, disconnect

    async def run() -> None:
        client, url = Client(), f"tls://127.0.0.1:{listener.getsockname()[1]}"
        task = asyncio.create_task(connect(client, [url], 3600, mock.AsyncMock()))
        with (await asyncio.to_thread(listener.accept))[0] as sock:
            sock.sendall(GREETING)
            await asyncio.to_thread(sock.recv, 1)
            task.cancel()  # The sink does this when a signal arrives.
            await disconnect(client, 3600)

    asyncio.run(run())
