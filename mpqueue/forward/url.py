"""URLs of engines: refused before a client misreads them, and shown without their secrets."""

from __future__ import annotations

import re
from urllib.parse import SplitResult, urlsplit, urlunsplit

_QUOTE = (
    "in the password of a URL, write / as %2F, ? as %3F, # as %23, % as %25, and so all that is no "
    "letter or digit of ASCII"
)


def check(url: str) -> None:
    """ValueError for what a client would trip over, or quote with a part of the password."""
    rest = url.partition("://")[2]
    secret, at, _ = re.split(r"\?\w+=", rest)[0].rpartition("@")
    if (at and ":" in secret and re.search("[/#]", secret)) or re.search(
        "%(?![0-9a-fA-F]{2})", url
    ):
        raise ValueError(_QUOTE)
    place = re.split("[/?]", rest[len(secret + at) :])[0]
    if place.count("[") != place.count("]"):
        raise ValueError(f"{place!r} is no host: an address of IPv6 stands between [ and ]")
    for host in place.split(","):
        try:
            host.partition(":")[0].partition("%")[0].encode("idna")
        except UnicodeError:
            raise ValueError(f"{host!r} is no host: a part of it is empty or too long") from None


def split(url: str) -> SplitResult:
    """As check(), for clients that read a URL with urllib, which ends a password at a ?, too."""
    try:
        parts = urlsplit(url)
    except ValueError:
        if "@" in url:
            raise ValueError(f"{_QUOTE}; an address of IPv6 stands between [ and ]") from None
        raise
    query = re.sub(r"(^|&)(password|username|client_name|ssl_\w+)=[^&]*", "", parts.query)
    if parts.netloc and "@" in parts.path + query + parts.fragment:
        raise ValueError(_QUOTE)
    check(url)
    return parts


def shown(url: str) -> str:
    """A URL without its password and its query, which may hold one: for messages and for a file."""
    parts = urlsplit(url)
    place = parts.netloc.rpartition("@")
    user, _, password = place[0].partition(":")  # A user without a password may be a token.
    netloc = f"{user}@{place[2]}" if user and password else place[2]
    return urlunsplit((parts.scheme, netloc, parts.path, "", ""))
