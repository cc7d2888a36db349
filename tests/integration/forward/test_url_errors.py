"""Errors for invalid URLs and arguments name the problem without revealing any secret."""

import socketserver
import threading
import traceback

import pytest

from brokers import Postgres
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkUnavailable, open_sink
from mpqueue.forward.listed import Reporter
from mpqueue.forward.url import servers

__all__ = ["forward_once"]  # a fixture


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("postgresql://me:secret@[x/db", "IPv6"),
        ("postgresql://me:secret%@h/db", "%25"),
        ("postgresql://me:a@secret@h/db", "%40"),
        ("postgresql://me:a@secret@%2Ftmp/db", "%40"),
        ("postgresql://me:a@@secret@h/db", "%40"),
        ("postgresql://me:123456/db", "1 to 65535"),
        ("nats://secret!h", "use only letters"),
        ("nats://h;secret", "use only letters"),
        ("nats://secret\uff20h", "use only letters"),
        ("nats://h:1#secret", "remove the #"),
        ("redis://[fe80::1%lo]", "two hexadecimal digits"),
        ("postgresql://me@secret@h/db", "in a user name or password"),
        ("postgresql://h/db=secret", "write = as %3D"),
        ("nats://secret[::1]", "IPv6"),
        ("postgresql://me:a@secret@h,%2Ftmp/db", "%40"),
        ("postgresql://127.0.0.1:1?password=a@secret", "%40"),
        ("postgresql://h?user=me&password=a@secret/b", "%40"),
        ("nats://secret%40127.0.0.1:1", "literally"),
        ("postgresql://me%3Asecret%40h/db", "literally"),
        ("host=h password=secret", "not a URL"),
        ("secret@host:4222", "not a URL"),
        ("secret:x@host", "no sink has the scheme"),
        ("password=secret host=::1", "not a URL"),
        ("redis://:secret#1@h", "%23"),
        ("redis://127.0.0.1:1?db=1&secret=red", "option number 2"),
        ("redis://127.0.0.1:1/0?db=3", "more than one database"),
        ("redis://127.0.0.1:1?db=1&db=3", "more than one database"),
        ("redis+sentinel://127.0.0.1:1/main/0?db=3", "more than one database"),
        ("redis://127.0.0.1:1?port=2", "more than one port"),
        ("redis://127.0.0.1:1?host=secret", "more than one host"),
        ("redis://127.0.0.1:1/orders", "must be a number"),
        ("redis://:secret?1@h", "%3F"),
        ("redis://:secret?a=b@h", "%3F"),
        ("redis://:[secret]#@h", "%23"),
        ("nats://me:secret?1@h", "%3F"),
        ("nats://secret/1@h", "%2F"),
        ("nats://h/secret", "cannot have a path"),
        ("postgresql://me:secret%00@h/db", "forbidden"),
        ("postgresql://me:secret@h/db?sslmode=zz", "sslmode"),
        ("postgresql://h/db?keepalives=zz", "keepalives"),
        ("redis://h?retry=3", "option number 1"),
        ("rediss://h?ssl_min_version=3", "option number 1"),
        ("rediss://h?ssl_keyfile=secret", "add ssl_certfile"),
        ("redis://localhost -a secret", "contains a space"),
        ("redis+sentinel://127.0.0.1:1/main -a secret", "contains a space"),
        ("redis+sentinel://127.0.0.1:1/my main", "%20"),
        ("nats://localhost --password secret", "contains a space"),
        ("redis://h?socket_timeout=-1", "option number 1"),
        ("redis://h?encoding=zz", "option number 1"),
        ("redis://h/secret", "must be a number"),
        ("postgresql://h/db?sslmode=secret", "sslmode"),
        ("postgresql://h/db?secret", "separator"),
        ("postgresql://h/db?user=me;password=secret", "?NAME=VALUE&NAME=VALUE"),
        ("postgresql://h/db&password=secret", "must follow a ?"),
        ("postgresql://h/?dbname=postgresql://u:secret@h/d", "dbname looks like a connection"),
        ("postgresql:///?host=postgresql://u:secret@h/d", "host looks like a connection"),
        ("postgresql://h/password%3Dsecret", "dbname looks like a connection"),
        ("postgresql://h/?service=u:secret@h", "service looks like a connection"),
        *[(f"{scheme}://me:secret%ff@h", "%25") for scheme in ("redis", "nats", "postgres")],
        ("file://me:secret@h/out", "does not name a local file"),
        ("file:redis://:secret@h/0", "does not name a local file"),
        ("file:/out?token=secret", "invalid URL option"),
        *[(f"{scheme}:/:secret@h", "followed by ://") for scheme in ("redis", "nats", "postgres")],
        ("file:a%00b", "does not name a local file"),
        *[(f"{scheme}://me:secret/1@h", "%2F") for scheme in ("redis", "nats", "postgres")],
        *[(f"{scheme}://me%3Aa/secret@h", "%2F") for scheme in ("redis", "nats", "postgres")],
        *[(f"{scheme}://a..b", "invalid host") for scheme in ("redis", "nats", "postgres")],
    ],
)
def test_invalid_url_is_rejected_without_revealing_the_password(
    open_queue: OpenQueue, forward_once: ForwardOnce, url: str, why: str
) -> None:
    q = open_queue()
    q.put(b"stays")
    text = forward_once(url, code=2)
    assert len(q) == 1
    assert why in text
    assert "secret" not in text


@pytest.mark.parametrize(
    "url",
    [
        "redis://:x@127.0.0.99:1?password=@h/0",
        "redis+cluster://:x@127.0.0.99:1?client_name=@h",
        "redis+sentinel://:1/secret?sentinel_password=x@h/main",
        "redis+unix://:x@/secret?password=@/socket",
        "postgresql://127.0.0.99:1/secret?password=x@h/db",
        "postgresql://me:x@127.0.0.99:1?user=@h/db",
    ],
)
def test_a_password_that_looks_like_a_host_and_options_is_not_shown(
    open_queue: OpenQueue, forward_once: ForwardOnce, url: str
) -> None:
    open_queue()
    text = forward_once(url, code=74)
    assert "parts of the URL are hidden" in text
    assert "secret" not in text and "127.0.0.99" not in text


def test_sink_name_does_not_reveal_secrets() -> None:
    for url in (
        "postgresql://me:secret?@h1:5433,h2/db?sslmode=verify-full",
        "rediss://h/0?password=secret@1&socket_timeout=0.5&ssl_cert_reqs=none",
        "redis://secret@h/0",
        "nats://secret@h",
        "nats://secret:x@h",
        "postgresql://h/db?options=-capp.token%3Dsecret",
        "exec:https://me:secret@h/path",
        "exec:A=secret B='a secret' send",
        "exec:A=$(echo secret) send",
    ):
        assert "secret" not in open_sink(url).name


@pytest.mark.parametrize("url", ["redis://:secret@h/0", "redis:/:secret@h", "exec:send secret"])
def test_misplaced_url_is_not_shown(
    url: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MPQUEUE_FORWARD_URL", "exec:cat")
    assert main(["forward", url]) == 2
    with pytest.raises(SystemExit):
        main(["forward", "spool", "exec:cat", url])
    assert "secret" not in capfd.readouterr().err


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("extra", "shown"),
    [("--password secret", "--password ..."), ("--token=secret", "--token"), ("-asecret", "-a")],
)
def test_the_value_of_an_unknown_option_is_not_shown(
    extra: str, shown: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["forward", "spool", "redis://h", *extra.split()])
    text = capfd.readouterr().err
    assert f"unrecognized arguments: {shown}" in text
    assert "secret" not in text


def test_a_rediss_url_with_a_plaintext_port_names_the_scheme(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    # Redis itself answers only if the random bytes of the handshake include a newline.
    class Plaintext(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            if self.request.recv(1 << 16):
                self.request.sendall(b"-ERR unknown command\r\n")

    (q := open_queue()).put(b"stays")
    with socketserver.TCPServer(("127.0.0.1", 0), Plaintext) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            text = forward_once(f"rediss://127.0.0.1:{server.server_address[1]}", code=74)
        finally:
            server.shutdown()
    assert "rediss for a TLS port and redis for any other" in text
    assert len(q) == 1


def test_a_moved_slot_is_not_blamed_on_the_url() -> None:
    from redis.exceptions import MovedError

    from mpqueue.forward.redis.primary import sink_error

    text = str(sink_error(MovedError("1 other:7000"), reached=True))
    assert "other:7000; the next attempt" in text
    assert "URL" not in text


@pytest.mark.parametrize("reply", ["ASK 1 other:7000", "TRYAGAIN Multiple keys request"])
def test_a_slot_migration_names_the_remedy(reply: str) -> None:
    from redis.exceptions import ResponseError

    from mpqueue.forward.redis.primary import sink_error

    assert "redis-cli --cluster fix" in str(sink_error(ResponseError(reply), reached=True))


def test_an_option_may_precede_the_url(open_queue: OpenQueue) -> None:
    (q := open_queue()).put(b"1")
    assert main(["forward", q.path, "--once", "exec:cat"]) == 0
    assert len(q) == 0


def test_spaces_around_a_comma_are_not_part_of_a_host() -> None:
    listed = servers("redis+sentinel://a , b:1/main")
    assert [(each.hostname, each.port) for each in listed] == [("a", None), ("b", 1)]


@pytest.mark.exhaustive
def test_a_traceback_does_not_show_the_postgres_options(open_queue: OpenQueue) -> None:
    q = open_queue()
    for server in run_server("postgres", Postgres):
        for value in ("secret", "Bearer%5C%20secret%5C%20x", "a%5C%5Csecret"):
            sink = open_sink(f"{server.url}&options=-cwork_mem%3D{value}")
            with pytest.raises(SinkUnavailable, match="work_mem") as raised:
                Forwarder(q, sink).check()
            assert "secret" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("timeout", [0, float("inf"), float("nan")])
def test_an_unusable_timeout_is_rejected(timeout: float) -> None:
    with pytest.raises(ValueError, match=f"timeout must be finite .* not {timeout}"):
        open_sink("postgresql:///db", timeout=timeout)


def test_a_password_in_place_of_the_host_of_a_redis_socket_is_not_shown(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    pytest.importorskip("redis")
    open_queue().put(b"stays")
    text = forward_once("redis+unix://secret/nowhere/socket", code=74)
    assert "redis+unix:///nowhere/socket" in text
    assert "secret" not in text


def test_a_listed_server_of_an_ambiguous_url_is_reported_with_its_cause() -> None:
    reporter = Reporter("postgresql://one:1,hunter:2/db/xyzzy", "postgresql", print)
    error = SinkUnavailable('cannot reach "hunter" for db/xyzzy: Connection refused')
    phrase = reporter.describe("also accepts writes", "hunter:2", error)
    assert "Connection refused" in phrase
    assert "write it as %2F" in phrase
    assert "hunter" not in phrase and "xyzzy" not in phrase


@pytest.mark.parametrize("token", ["1", "127.0.0.1"])
def test_a_nats_host_may_begin_with_the_token_of_another_server(
    open_queue: OpenQueue, forward_once: ForwardOnce, token: str
) -> None:
    open_queue().put(b"1")
    for server in run_server("nats"):
        assert "1 sent" in forward_once(f"nats://{token}@127.0.0.2:1,{server.url}", "--create")


@pytest.mark.parametrize("token", ["xyzzy", "Xyzzy-hunter", "me:xyzzy"])
def test_a_token_without_its_at_sign_in_a_list_of_nats_urls_is_not_shown(
    open_queue: OpenQueue, capfd: pytest.CaptureFixture[str], token: str
) -> None:
    for server in run_server("nats"):
        mistyped = f"nats://{token.replace(':', '')}127.0.0.1:2"
        for address, code in (server.url.removeprefix("nats://"), 0), ("127.0.0.1:1", 74):
            url = f"nats://{token}@{address},{mistyped}"
            assert main(["forward", open_queue().path, url, "--check", "--create"]) == code
            text = "".join(capfd.readouterr())
            assert "...:2" in text
            assert "xyzzy" not in text.lower()
