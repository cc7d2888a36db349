"""The error for a mistake in the TLS settings of Redis or PostgreSQL names the remedy."""

import socket
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

from brokers import Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.forward.postgres.connection_errors import to_sink_error

__all__ = ["forward_once"]  # a fixture


def write_certificate(path: Path) -> None:
    """Write a self-signed certificate, and its key as PATH.key and PATH.encrypted."""
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization as formats
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key, name = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string(f"CN={path.name}")
    period = datetime(2000, 1, 1), datetime(2999, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *period)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), False)
    path.write_bytes(builder.sign(key, None).public_bytes(formats.Encoding.PEM))
    for suffix, encryption in (
        (".key", formats.NoEncryption()),
        (".encrypted", formats.BestAvailableEncryption(b"correct")),
    ):
        data = key.private_bytes(formats.Encoding.PEM, formats.PrivateFormat.PKCS8, encryption)
        path.with_suffix(suffix).write_bytes(data)


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Provide the TLS port of a Redis server that requires the client certificate `own`."""
    monkeypatch.chdir(tmp_path)
    write_certificate(own := tmp_path / "own")
    write_certificate(tmp_path / "other")
    for server in run_server(Redis.kind):
        with server.client() as client, socket.socket() as reserved:
            # The socket does not listen, so Redis can bind the same port.
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            number = reserved.getsockname()[1]
            files = "tls-cert-file", own, "tls-key-file", f"{own}.key", "tls-ca-cert-file", own
            client.config_set(*map(str, files), "bind", "127.0.0.1", "tls-port", number)
        yield number


@pytest.mark.extended
def test_a_redis_tls_error_names_the_remedy(
    port: int, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"item")
    trusting = f"rediss://localhost:{port}?ssl_ca_certs=own"
    encrypted = f"{trusting}&ssl_certfile=own&ssl_keyfile=own.encrypted"
    remedies = {
        f"redis://localhost:{port}": "rediss for a TLS port",
        f"rediss://localhost:{port}": "set ssl_ca_certs",
        trusting: "ssl_certfile and ssl_keyfile",
        f"{trusting}&ssl_certfile=other&ssl_keyfile=other.key": "ssl_certfile and ssl_keyfile",
        f"{trusting}&ssl_certfile=own": "ssl_keyfile name the certificate and its key",
        f"{trusting}&ssl_certfile=own&ssl_keyfile=other.key": "the key that belongs to",
        f"{encrypted}&ssl_password=secret": "ssl_password is correct",
        encrypted: "ssl_password is correct",
    }
    texts = {url: forward_once(url, code=74) for url in remedies}
    assert {url: text for url, text in texts.items() if remedies[url] not in text} == {}
    assert "secret" not in "".join(texts.values())
    assert "1 sent" in forward_once(f"{encrypted}&ssl_password=correct")


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("server does not support SSL, but SSL was required", "change the URL's sslmode"),
        ('FATAL: no pg_hba.conf entry for host "h", no encryption', "set sslmode=require"),
        ("FATAL: connection requires a valid client certificate", "set sslcert and sslkey"),
        (
            "FATAL: connection requires a valid client certificate\n"
            'FATAL: no pg_hba.conf entry for host "h", no encryption',
            "set sslcert and sslkey",
        ),
        ('certificate present, but not private key file "key"', "sslkey names the key"),
        ('could not load private key file "key": bad decrypt', "sslpassword is correct"),
    ],
)
def test_a_postgres_tls_error_names_the_remedy(text: str, remedy: str) -> None:
    assert remedy in str(to_sink_error(Exception(text), ""))
