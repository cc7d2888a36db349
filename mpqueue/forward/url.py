"""Validate sink URLs before a client library parses them, split their hosts, and redact them.

Messages show only the scheme, hosts, ports and database of a valid URL. They show no part of an
invalid URL, because any part of it could be a misplaced secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import SplitResult, unquote, urlsplit

from mpqueue.forward.sink import SinkError

_QUOTE = (
    "special characters in the URL's password must be percent-encoded; for example, write "
    "/ as %2F, ? as %3F, # as %23 and % as %25"
)


def check(url: str) -> None:
    """Raise ValueError if a client could misparse the URL or leak its password in an error."""
    rest = url.partition(":")[2]
    if not rest.startswith("//"):
        raise ValueError("the URL's scheme must be followed by ://, as in redis://HOST/0")
    rest = rest[2:]
    if re.search(r",\s*[\w+]+://", rest) or re.match("[^/?]*@[^/?]*,[^/?]*@", rest):
        raise ValueError(
            "the destination appears to contain several URLs or logins; list several hosts in one "
            "URL, as in SCHEME://USER:PASSWORD@HOST1:PORT,HOST2:PORT; in a password, write @ as "
            "%40"
        )
    secret, at, _ = re.split(r"\?\w+=", rest)[0].rpartition("@")
    has_password = at and re.search("(?i):|%3A", secret)
    if (has_password and re.search("[/#]", secret)) or re.search("%(?![0-9a-fA-F]{2})", url):
        raise ValueError(_QUOTE)
    try:
        # The path of a Unix socket can have any encoding.
        unquote(secret if url.startswith("redis+unix:") else url, errors="strict").encode()
    except UnicodeError:
        raise ValueError(
            "the URL is not valid UTF-8 after percent-decoding; write a literal % as %25, and "
            "encode other characters as UTF-8"
        ) from None
    place = re.split("[/?]", rest[len(secret + at) :])[0]
    if "=" in rest[len(secret + at) :].partition("?")[0]:
        raise ValueError("the URL's options must follow a ?; elsewhere, write = as %3D")
    if place.count("[") != place.count("]"):
        raise ValueError("invalid host in the URL; enclose an IPv6 address in [ and ]")
    for host in place.split(","):
        # In TOKEN%40HOST, the token would be shown as part of the host. The path or name of a
        # PostgreSQL socket, which starts with / or @, may contain %40.
        if "%40" in host and not host.upper().startswith(("%2F", "%40")):
            raise ValueError("the URL's host contains %40; write the @ before the host literally")
        try:
            host.partition(":")[0].partition("%")[0].encode("idna")
        except UnicodeError:
            raise ValueError("invalid host in the URL: a label is empty or too long") from None


def servers(url: str) -> list[SplitResult]:
    """Validate a URL with a comma-separated list of hosts, and return one URL for each host.

    This is stricter than `check()`, because urllib also misparses a password that contains "?".
    """
    check(url)
    before, hosts, after = _around_hosts(url)
    if not url.startswith("redis+unix:") and re.search(r"[^\s,]\s+[^\s,]", redacted(url)):
        raise ValueError(
            "the URL contains a space; remove any command-line options from it, write "
            "credentials as SCHEME://USER:PASSWORD@HOST, and write a space in a name as %20"
        )
    found = [_split(before + host.strip() + after) for host in hosts.split(",")]
    for parts in found:
        if len(found) > 1 and not parts.hostname:
            raise ValueError("the URL's list of hosts has an empty entry; remove the extra comma")
        try:
            valid = parts.port != 0
        except ValueError:
            # Hide urllib's message, which quotes the port. In SCHEME://USER:PASSWORD without a
            # host, the apparent port is the password.
            valid = False
        if not valid:
            raise ValueError("a port in the URL is invalid; use a number from 1 to 65535")
    return found


def is_ambiguous(url: str) -> bool:
    """Return whether the apparent hosts, ports and database could be part of a password.

    In `redis://a:1/2?password=b@c`, the password may be either `b@c` or `1/2?password=b`. Clients
    assume the former, so the URL is valid, but messages must not show any part of it.
    """
    return bool(re.match(r"[^:]*://[^/?:]*:[^?]*\?[^=]*=[^@]*@", url))


@contextmanager
def concealing(url: str) -> Iterator[None]:
    """Hide the text of a connection error if the URL's host could be part of a password."""
    try:
        yield
    except SinkError as error:
        if not is_ambiguous(url):
            raise
        raise type(error)(
            "the connection failed, and the cause is hidden because it could reveal part of a "
            "password; in the URL's password and options, write @ as %40, ? as %3F and / as %2F"
        ) from None


def _around_hosts(url: str) -> tuple[str, str, str]:
    """Return the text before the URL's hosts, the hosts, and the text after them."""
    match = re.fullmatch(r"([^:]*://(?:[^/?#]*@)?)([^/?#]*)(.*)", url, re.DOTALL)
    assert match is not None  # check() has accepted the URL.
    return match[1], match[2], match[3]


def _split(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
    except ValueError:
        raise ValueError(f"{_QUOTE}. Enclose an IPv6 address in [ and ]") from None
    query = re.sub(r"(^|&)(\w*password|\w*username|client_name|ssl_\w+)=[^&]*", "", parts.query)
    if parts.netloc and "@" in parts.path + query + parts.fragment:
        raise ValueError(_QUOTE)
    return parts


def redacted(url: str) -> str:
    """Return the scheme, hosts, ports and path of a URL that `servers()` has accepted."""
    _, hosts, after = _around_hosts(url)
    return f"{url.partition(':')[0]}://{hosts}{re.split('[?#]', after)[0]}"
