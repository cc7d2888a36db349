"""A server that repeats the login in its reply must not make the forwarder reveal the password."""

import socket
import socketserver
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import quote

import pytest

from brokers import Postgres
from conftest import OpenQueue
from forward_rig import run_server
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkError, open_sink
from mpqueue.forward.redaction import Redactor, secrets_in

Echo = Callable[[socket.socket], None]


def redis(client: socket.socket) -> None:
    while request := client.recv(1 << 16):
        client.sendall(b"-ERR rejected %b\r\n" % request.replace(b"\r\n", b" "))


def redis_busy(client: socket.socket) -> None:
    """The cluster client discards the text of most error replies, but not of this one."""
    client.sendall(b"-LOADING rejected %b\r\n" % client.recv(1 << 16).replace(b"\r\n", b" "))


def redis_truncating(client: socket.socket) -> None:
    client.sendall(b"-ERR rejected %b\r\n" % client.recv(1 << 16).split(b"\r\n")[-2][:12])


def nats(client: socket.socket) -> None:
    client.sendall(b"INFO {}\r\n")
    with client.makefile("rb") as file:
        login, _ = file.readline(), file.readline()
    client.sendall(b"-ERR 'rejected %b'\r\n" % login.strip())


def postgres(client: socket.socket) -> None:
    while len(client.recv(1 << 16)) == 8:  # Decline encryption.
        client.sendall(b"N")
    client.sendall(b"R\0\0\0\x08\0\0\0\x03")  # Request the password as plain text.
    fields = b"SFATAL\0C28P01\0Mrejected %b\0\0" % client.recv(1 << 16)[5:-1]
    client.sendall(b"E" + (len(fields) + 4).to_bytes(4) + fields)


@contextmanager
def serving(echo: Echo) -> Iterator[str]:
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                echo(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.fixture
def assert_hidden(open_queue: OpenQueue, capfd: pytest.CaptureFixture[str]) -> Any:
    def check(url: str) -> None:
        assert main(["forward", q.path, url, "--once"]) in (7, 74)
        with pytest.raises(SinkError) as raised:
            Forwarder(q, open_sink(url)).check()
        for text in capfd.readouterr().err, "".join(traceback.format_exception(raised.value)):
            assert "rejected" in text
            assert "hunter" not in text.lower()

    q = open_queue()
    return check


@pytest.mark.each_value
@pytest.mark.parametrize("password", ["Hunter2", "a \"'\\  \xe9%@/Hunter2"], ids=["plain", "odd"])
@pytest.mark.parametrize(
    ("url", "echo"),
    [
        ("redis://me:{}@{}", redis),
        ("redis://{1}?password={0}", redis),
        ("redis://:Hunter2-{}@{}", redis_truncating),
        ("redis+cluster://:{}@{}", redis_busy),
        ("redis+sentinel://{1}/main?sentinel_password={0}", redis),
        ("nats://me:{}@{}", nats),
        ("nats://{}@{}", nats),
        ("nats://127.0.0.1:1,nats://{}@{}", nats),
        ("postgresql://me:{}@{}/db", postgres),
        ("postgresql://{1}/db?password={0}", postgres),
    ],
)
def test_an_echoed_login_is_hidden(assert_hidden: Any, url: str, echo: Echo, password: str) -> None:
    pytest.importorskip({nats: "nats", postgres: "psycopg"}.get(echo, "redis"))
    with serving(echo) as address:
        assert_hidden(url.format(quote(password, safe=""), address))


def postgres_without_role(client: socket.socket) -> None:
    while len(request := client.recv(1 << 16)) == 8:  # Decline encryption.
        client.sendall(b"N")
    fields = b"SFATAL\0C28000\0Mrejected %b\0\0" % request[8:].replace(b"\0", b" ")
    client.sendall(b"E" + (len(fields) + 4).to_bytes(4) + fields)


@pytest.mark.parametrize(
    ("url", "echo"),
    [
        ("postgresql://me%3AHunter2@{}/db", postgres_without_role),
        ("postgresql://me%253AHunter2024@{}/db", postgres_without_role),
        ("postgresql://me%3aHunter2:@{}", postgres_without_role),
        ("postgresql://{}/db?user=me%3AHunter2&sslpassword=other", postgres_without_role),
        ("redis://me%3AHunter2@{}", redis),
        ("redis://{}?username=me%3AHunter2", redis),
        ("nats://me%3AHunter2@{}", nats),
    ],
)
def test_a_password_after_an_encoded_colon_is_hidden(
    assert_hidden: Any, url: str, echo: Echo
) -> None:
    pytest.importorskip({nats: "nats", redis: "redis"}.get(echo, "psycopg"))
    with serving(echo) as address:
        assert_hidden(url.format(address))


def postgres_rejecting_the_user(client: socket.socket) -> None:
    while len(request := client.recv(1 << 16)) == 8:  # Decline encryption.
        client.sendall(b"N")
    user = request.partition(b"user\0")[2].partition(b"\0")[0]
    fields = b'SFATAL\0C28000\0Mrole "%b" is rejected\0\0' % user[:63]
    client.sendall(b"E" + (len(fields) + 4).to_bytes(4) + fields)


@pytest.mark.parametrize("login", ["Hunter2:me", "me;Hunter2", "Hunter2" + "x" * 63])
def test_a_password_in_the_place_of_the_user_name_is_hidden(assert_hidden: Any, login: str) -> None:
    pytest.importorskip("psycopg")
    with serving(postgres_rejecting_the_user) as address:
        assert_hidden(f"postgresql://{login}@{address}/db")


@pytest.mark.parametrize(
    ("reply", "shown"),
    [('database "app2" does not exist', '"app2"'), ("no such database: app2", "database: ...")],
)
def test_a_default_database_is_named_only_after_the_login(
    open_queue: OpenQueue, reply: str, shown: str
) -> None:
    def refuse(client: socket.socket) -> None:
        while len(client.recv(1 << 16)) == 8:  # Decline encryption.
            client.sendall(b"N")
        fields = b"SFATAL\0C3D000\0M%b\0\0" % reply.encode()
        client.sendall(b"E" + (len(fields) + 4).to_bytes(4) + fields)

    pytest.importorskip("psycopg")
    with serving(refuse) as address, pytest.raises(SinkError) as raised:
        Forwarder(open_queue(), open_sink(f"postgresql://app2@{address}")).check()
    assert shown in str(raised.value)
    assert "the default is the user name" in str(raised.value)


def postgres_rejecting_the_database(client: socket.socket) -> None:
    while len(request := client.recv(1 << 16)) == 8:  # Decline encryption.
        client.sendall(b"N")
    name = request.partition(b"database\0")[2].partition(b"\0")[0]
    fields = b'SFATAL\0C3D000\0Mdatabase "%b" is rejected\0\0' % name[:63]
    client.sendall(b"E" + (len(fields) + 4).to_bytes(4) + fields)


@pytest.mark.parametrize("path", ["db:Hunter2", "db\uff1aHunter2", "d" * 56 + ":Hunter2"])
def test_a_password_in_the_database_name_is_hidden(assert_hidden: Any, path: str) -> None:
    pytest.importorskip("psycopg")
    with serving(postgres_rejecting_the_database) as address:
        assert_hidden(f"postgresql://me@{address}/{path}")


def test_a_user_name_with_a_colon_is_shown_if_the_url_has_a_password() -> None:
    secrets = secrets_in("redis://app%3Aorders:Hunter2@host")
    assert Redactor(secrets).redact("app:orders Hunter2") == "app:orders ..."


@pytest.mark.parametrize(
    "error", [ValueError("rejected Hunter2"), UnicodeDecodeError("", b"", 0, 1, "rejected Hunter2")]
)
def test_an_unexpected_exception_of_the_client_is_redacted(
    open_queue: OpenQueue, error: Exception
) -> None:
    pytest.importorskip("redis")
    forwarder = Forwarder(open_queue(), open_sink("redis://:Hunter2@127.0.0.1:1"))
    failing = mock.patch("redis.Redis", side_effect=error)
    with failing, pytest.raises((ValueError, SinkError), match="rejected") as raised:
        forwarder.check()
    assert "Hunter2" not in "".join(traceback.format_exception(raised.value))


def test_a_short_password_is_hidden_only_as_a_word() -> None:
    assert Redactor({"a"}).redact("bad password: 'a'") == "bad password: '...'"


@pytest.mark.parametrize(
    "url",
    [
        "redis://:password@host",
        "redis://:Redis@host",
        "nats://tester:tester@host",
        "postgresql://host?user=tester&password=tester",
    ],
)
def test_a_password_is_not_revealed_by_hiding_an_ordinary_word(url: str) -> None:
    text = "redis://host: the password of the user tester is wrong"
    assert Redactor(secrets_in(url)).redact(text) == text


def test_a_password_that_only_resembles_an_ordinary_word_is_hidden() -> None:
    secrets = secrets_in("nats://me:password!@a,nats://token@b,nats://you:you2@c")
    assert Redactor(secrets).redact("password! token you2 password") == "... ... ... password"


def test_a_password_from_libpq_is_not_hidden_if_it_is_the_user_name() -> None:
    error: Any = ValueError("the role tester does not exist")
    error.pgconn = mock.Mock(user=b"tester", password=b"tester")
    assert Redactor(set()).scrub(error) and "tester" in str(error)


@pytest.mark.parametrize("variable", ["PGPASSWORD", "PGPASSFILE"])
def test_a_postgres_password_from_outside_the_url_is_hidden(
    assert_hidden: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    pytest.importorskip("psycopg")
    (file := tmp_path / "pgpass").touch(0o600)
    file.write_text("*:*:*:*:Hunter2\n")
    monkeypatch.setenv(variable, "Hunter2" if variable == "PGPASSWORD" else str(file))
    with serving(postgres) as address:
        assert_hidden(f"postgresql://me@{address}/db")


@pytest.mark.exhaustive
def test_the_reason_for_a_dead_letter_does_not_include_the_password(open_queue: OpenQueue) -> None:
    q, warnings = open_queue(), list[str]()
    for server in run_server("postgres", Postgres):
        sink = open_sink(f"{server.url}&password=Hunter2", create=True)
        Forwarder(q, sink).check()
        with server.client() as client:
            client.execute('ALTER TABLE mpq_message ADD CONSTRAINT "Hunter2" CHECK (seq < 0)')
        q.put(b"1")
        Forwarder(q, sink, on_warning=warnings.append).run(once=True)
    (letter,) = q.dead
    for text in letter.reason, "".join(warnings):
        assert "violates check constraint" in text and "Hunter2" not in text
