"""Validate sink URLs before a client library parses them, and redact them for display."""

from __future__ import annotations

import re
from urllib.parse import SplitResult, urlsplit, urlunsplit

_QUOTE = (
    "special characters in the URL's password must be percent-encoded; for example, write "
    "/ as %2F, ? as %3F, # as %23 and % as %25"
)


def check(url: str) -> None:
    """Raise ValueError if a client could misparse the URL or leak its password in an error."""
    rest = url.partition("://")[2]
    secret, at, _ = re.split(r"\?\w+=", rest)[0].rpartition("@")
    if (at and ":" in secret and re.search("[/#]", secret)) or re.search(
        "%(?![0-9a-fA-F]{2})", url
    ):
        raise ValueError(_QUOTE)
    place = re.split("[/?]", rest[len(secret + at) :])[0]
    if place.count("[") != place.count("]"):
        raise ValueError(f"invalid host {place!r}; enclose an IPv6 address in [ and ]")
    for host in place.split(","):
        try:
            host.partition(":")[0].partition("%")[0].encode("idna")
        except UnicodeError:
            raise ValueError(f"invalid host {host!r}: a label is empty or too long") from None


def split(url: str) -> SplitResult:
    """Validate and split a URL for a client that parses it with urllib.

    This is stricter than `check()`, because urllib also misparses a password that contains "?".
    """
    try:
        parts = urlsplit(url)
    except ValueError:
        if "@" in url:
            raise ValueError(f"{_QUOTE}. Enclose an IPv6 address in [ and ]") from None
        raise
    query = re.sub(r"(^|&)(password|username|client_name|ssl_\w+)=[^&]*", "", parts.query)
    if parts.netloc and "@" in parts.path + query + parts.fragment:
        raise ValueError(_QUOTE)
    check(url)
    return parts


def redacted(url: str) -> str:
    """Return the URL without its password and its query string, which may also contain secrets."""
    parts = urlsplit(url)
    place = parts.netloc.rpartition("@")
    # A user name without a password may be a secret token.
    user, _, password = place[0].partition(":")
    netloc = f"{user}@{place[2]}" if user and password else place[2]
    return urlunsplit((parts.scheme, netloc, parts.path, "", ""))
