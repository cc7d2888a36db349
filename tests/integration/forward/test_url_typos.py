"""No typo in a sink's URL makes the forwarder show the password or token.

The one exception cannot be detected: a typo that yields a well-formed URL with the secret as its
scheme, host, port or database, such as `nats://TOKENHOST` or `nats://HOST@TOKEN`.
"""

import re
import socket
import traceback
from collections.abc import Iterator
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from conftest import OpenQueue
from instruments import size
from mpqueue.forward import Forwarder, SinkError, open_sink
from mpqueue.forward.url import is_ambiguous

# Any of these parts of a secret must be hidden. The numbers can be mistaken for a port.
PARTS = ("hunter", "Xyzzy", "31337", "9876543")
SEPARATORS = [*"/?#@:,% &=;'\"[]+\\\n", "", "@@", "//", "://", "?a=", "?user=", "%40", "%2F"]
TEMPLATES = [
    "redis://{login}@{host}/0",
    "rediss://{login}@{host}?ssl_cert_reqs=none",
    "redis+unix://{login}@/nowhere/socket",
    "redis+sentinel://{login}@{host},{host}/main/0",
    "redis+cluster://{login}@{host},{host}",
    "nats://{login}@{host}",
    "tls://{login}@{host},{host}",
    "nats://{login}@{host},nats://{login}@{host}",
    "postgresql://{login}@{host}/db",
    "postgres://{login}@{host},{host}/db?sslmode=disable",
    "postgresql://{login}@%2Fnowhere/db",
    "postgresql://{login}@/db?host=/nowhere",
    "redis://{host}/0?username=me&password={secret}",
    "redis://?port=1&host=box&password={secret}",
    "redis+unix:///nowhere/socket?password={secret}",
    "redis+sentinel://{host}/main?sentinel_password={secret}",
    "redis://{host},password={secret}",
    "nats://{host}?token={secret}",
    "postgresql://{host}/db?password={secret}&user=me",
    "postgresql:///?host=box&dbname=db&password={secret}",
    "host=box port=1 password={secret}",
    "postgresql://host=box password={secret}",
    "postgresql://{host}/db password={secret}",
    "postgresql://{host}/db:{secret}",
    "postgresql://{host}/me/{secret}",
    "postgresql://{host}/db@me:{secret}",
    "postgresql://me/{secret}@{host}/db",
    "redis+sentinel://{host}/main@:{secret}",
    "redis+sentinel://{host}/{login}",
]


@st.composite
def mistyped_urls(draw: st.DrawFn) -> str:
    """Return a URL with a secret that may be unescaped, and with up to one other typo."""
    word, separator = st.sampled_from(PARTS[:2]), st.sampled_from(SEPARATORS)
    secret = draw(st.sampled_from(["", *PARTS])) + draw(separator) + draw(word)
    secret += draw(st.just("") | separator)
    template = draw(st.sampled_from(TEMPLATES))
    login = draw(st.sampled_from(["me:{}", ":{}", "{}", "{}:me"]))
    if template.endswith("/{login}"):
        login = "me:{}"
    host = draw(st.sampled_from(["box", "box:1", "127.0.0.1:1", "[::1]:1"]))
    # Apply the typo to the rest of the URL. The placeholder \0 stands for the secret.
    url = template.format(login=login.format("\0"), host=host, secret="\0")
    start, end = draw(st.sampled_from([m.span() for m in re.finditer(r"://|[:@/?&=, ]", url)]))
    scheme, _, rest = url.partition("://")
    typos = [
        url,
        url[:start] + draw(separator) + url[end:],
        url[:end] + url[start:],
        draw(st.sampled_from(["", "//", "://", "rdis://", "REDIS://", "jdbc:redis://"])) + rest,
        scheme + draw(st.sampled_from([":", ":/", "//", ":///", f"://{scheme}://"])) + rest,
        draw(st.sampled_from(['"{}"', "'{}'", "{}'", " {}", "{}\n", "URL={}"])).format(url),
        url.replace("\0", draw(st.sampled_from(['"\0"', "'\0'", "<\0>", "[\0]", "{\0}"]))),
        re.sub(r"//([^@/]*)@([^/?]*)", r"//\2@\1", url, count=1),
    ]
    return draw(st.sampled_from(typos)).replace("\0", secret)


def is_well_formed_with_a_secret_in_view(url: str) -> bool:
    """Return whether the URL has the exception that the module's docstring describes."""
    host = r"(?:[\w.-]*|\[::1\]|%(?:2F|40)[\w%]*)(?::\d{0,5})?"
    path, options = r"(?:/[\w%+]*(?:/\d*){0,2})?", r"(?:\?(?:\w+=[^@]*)?)?"
    if url.startswith("redis+unix:"):
        path = r"[\w%+/]*"
    one = rf"[\w+]+://(?:[^/?#]*@)?(\s*{host}(?:\s*,\s*{host})*\s*{path}){options}"
    matches = [re.fullmatch(one, each) for each in re.split(",(?=nats://)", url.rstrip("\n"))]
    shown = " ".join(match[1] for match in matches if match)
    in_scheme = "@" not in url and re.match(rf"[\w+]*({'|'.join(PARTS)})[\w+]*://", url)
    return bool(in_scheme) or (all(matches) and any(part in shown for part in PARTS))


@pytest.fixture
def no_dns() -> Iterator[None]:
    """Make host names fail to resolve without a query to a name server."""
    with mock.patch("socket.getaddrinfo", side_effect=socket.gaierror(-2, "unknown name")):
        yield


@pytest.mark.extended
@pytest.mark.usefixtures("no_dns")
def test_no_typo_reveals_the_secret(open_queue: OpenQueue) -> None:
    for client in ("nats", "psycopg", "redis"):
        pytest.importorskip(client)
    q = open_queue()

    @settings(max_examples=size(500, full=20_000), deadline=None, database=None)
    @given(mistyped_urls().filter(lambda url: not is_well_formed_with_a_secret_in_view(url)))
    def check(url: str) -> None:
        shown: list[str] = []
        with pytest.raises((ValueError, SinkError)) as raised:
            sink = open_sink(url, on_warning=shown.append)
            shown.append(sink.name)
            Forwarder(q, sink, on_warning=shown.append).check()
        text = "".join([*shown, *traceback.format_exception(raised.value)]).lower()
        assert not [part for part in PARTS if part.lower() in text], text

    check()


@pytest.mark.parametrize(
    "url",
    [
        "rediss://me:p@ss@my_box.example.:6379/0?ssl_ca_certs=&password=a=b?&",
        "redis+unix://:x@/run/box/redis.sock?db=1",
        "redis+sentinel://box , [fe80::1%25eth0]:1/my-main.1/0/",
        "nats://token@box,tls://me:x@box:1/",
        "postgresql://me:x@%2Frun%2Fbox,%40name:1/my%20db?options=-c%20a%3Db",
        "postgresql:///db?host=box&hostaddr=::1&sslrootcert=/etc/ca.pem",
        "redis://box.\u092d\u093e\u0930\u0924/0",
        "nats://box.u\u0308.l\u00b7l\u3002example",
        "redis://box:006379/0\r\n",
        "rediss://box?ssl_ciphers=HIGH:!aNULL",
        "redis+unix:///run/box:6379.sock",
        "postgresql://me@%2Frun%2Fbox@15%2Fmain/db",
        "postgresql://me@%2Frun%2Fbox(1):%35432/\u0921\u0947\u091f\u093e",
        "postgresql://me@@box/db",
        "postgresql:///db?host=/var/box@15",
        "postgresql:///db?host=@box",
    ],
)
def test_a_well_formed_url_is_shown(url: str) -> None:
    pytest.importorskip({"n": "nats", "p": "psycopg", "r": "redis"}[url[0]])
    assert "box" in open_sink(url).name
    assert open_sink(url).name.isprintable()
    assert not is_ambiguous(url)


@pytest.mark.parametrize(
    ("url", "cause", "escape"),
    [
        ("redis+sentinel://127.0.0.1:1/prod:hunter", "Connection refused", "%3A"),
        ("redis://127.0.0.1:1#hunter", "Connection refused", "%23"),
        ("postgresql://127.0.0.1:1/hunter?user=me@server", "Connection refused", "%40"),
        ("postgresql://127.0.0.1:1/db/hunter", "Connection refused", "%2F"),
        ("postgresql://me:x@%2Fhunter@box/db", "No such file", "%40"),
        ("postgresql://%2Fhunter[1]/db", "No such file", "%5B"),
    ],
)
def test_an_ambiguous_url_gives_the_cause_and_the_character_to_encode(
    open_queue: OpenQueue, url: str, cause: str, escape: str
) -> None:
    pytest.importorskip({"p": "psycopg", "r": "redis"}[url[0]])
    with pytest.raises(SinkError, match=cause) as raised:
        Forwarder(open_queue(), open_sink(url)).check()
    assert str(raised.value).count(f"write it as {escape}") == 1
    assert not re.search("hunter|127", str(raised.value))


@pytest.mark.usefixtures("no_dns")
def test_a_listed_nats_host_that_begins_with_the_token_is_hidden(open_queue: OpenQueue) -> None:
    pytest.importorskip("nats")
    sink = open_sink("nats://hunter@one,huntertwo:1, hunterthree,nats://hunterfour")
    with pytest.raises(SinkError) as raised:
        Forwarder(open_queue(), sink).check()
    assert sink.name.startswith("nats://one,...:1,")
    assert "hunter" not in f"{sink.name} {raised.value}"
