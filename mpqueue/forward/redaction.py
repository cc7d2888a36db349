"""Remove a sink's credentials from the text that its server or client library has produced.

A server or proxy can repeat the login in an error reply. `open_sink()` therefore passes the errors
and warnings of every broker's sink through a `Redactor`, so the sinks can quote such text freely.
"""

import json
import re
from collections.abc import Iterator
from itertools import takewhile
from urllib.parse import unquote, unquote_plus

from mpqueue.exceptions import MpqueueError

# A reply can be truncated, so any text that matches at least this many leading characters of a
# secret is hidden too. A secret that is shorter than this is hidden only where it is a whole word,
# because hiding it inside other words would make messages unreadable.
_PREFIX_MIN = 8
# These words occur in mpqueue's own messages, and are not hidden even if they match a secret. If
# the password were "postgres" or "postgres123", hiding the word "postgres" would make messages
# unreadable, and would reveal the password or its beginning.
_OWN_WORDS = (
    "(?i)(database|default|jetstream|mpqueue|nats|password|postgres(ql)?|queue|redis|sentinel"
    "|server|stream|user)"
)
_COLON = re.compile("(?i):|%(?:25)*3A")  # A colon, which may be percent-encoded several times.


def secrets_in(url: str) -> set[str]:
    """Return the passwords and tokens in a URL, or in a comma-separated list of URLs.

    A password that equals a user name is omitted. Otherwise, a message would show "..." where the
    user name belongs, and a reader could tell that the user name is also the password.
    """
    found = re.findall(r"[?&]\w*(?:password|secret|_key)=([^&]*)", url)
    users = re.findall(r"[?&]\w*user(?:name)?=([^&]*)", url)
    for login in re.findall(r"://([^/]*)@", url):
        user, _, password = login.partition(":")
        if password or url.startswith("postgres"):
            found.append(password)
            users.append(user)
        else:  # A lone user name is a token for NATS, and often a misplaced password for Redis.
            found.append(user)
    if not re.search("://[^/:]*:[^/]+@|[?&]password=[^&]", url):
        # There is no login password, so a user name may be a percent-encoded USER:PASSWORD.
        found += [part for user in users for part in _COLON.split(user, maxsplit=1)[1:]]
    found = [each for each in found if unquote(each) not in map(unquote, users)]
    found += hosts_with_tokens(url)
    return {form for each in found for form in (each, unquote(each), unquote_plus(each))}


def hosts_with_tokens(url: str) -> set[str]:
    """Return the hosts in a NATS server list that have no login, but begin with another's.

    Such a host may be valid, but it may also be TOKEN@HOST or USER:PASSWORD@HOST without the
    delimiters.
    """
    tokens = tuple(map("".join, re.findall(r"://([^/:]+):?([^/]*)@", url)))
    hosts = re.findall(r"(?:://|,\s*)(?![^/]*@|\w+://)([^/:,\s]+)", url)
    return {host for host in hosts if host.startswith(tokens)}


class Redactor:
    """Replaces secrets with "...", even if they are escaped, truncated or in another case."""

    def __init__(self, secrets: set[str]) -> None:
        self._forms: set[str] = set()
        for secret in secrets:
            self._add(secret)

    def _add(self, secret: str) -> None:
        if re.fullmatch(_OWN_WORDS, secret):
            return
        forms = {secret, json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1]}
        for form in list(forms):
            # repr() escapes ' only if the text also contains ". Append a " to get that form too.
            data = form.encode(errors="replace")
            forms |= {repr(form)[1:-1], repr(form + '"')[1:-2]}
            forms |= {repr(data)[2:-1], repr(data + b'"')[2:-2]}
        forms |= {" ".join(form.split()) for form in forms}
        self._forms |= {form for form in forms if form.strip()}

    def redact(self, text: str) -> str:
        """Return `text` without the secrets."""
        spans = sorted(span for form in self._forms for span in _occurrences(form, text))
        parts, shown_from = list[str](), 0
        for start, end in spans:
            if start >= shown_from:
                parts += text[shown_from:start], "..."
            shown_from = max(shown_from, end)
        return "".join(parts) + text[shown_from:]

    def _reveals(self, error: BaseException) -> bool:
        return self.redact(text := str(error)) != text

    def scrub(self, error: Exception) -> bool:
        """Remove the secrets from an exception, and detach its causes if they contain any.

        Return False if the exception's class builds a message that still contains a secret.
        """
        chain = _chain(error)
        for each in chain:
            # libpq can also read the password from the environment or from a file.
            login = getattr(each, "pgconn", None)
            if login and (password := getattr(login, "password", None)) and password != login.user:
                self._add(password.decode(errors="replace"))
        if any(map(self._reveals, chain[1:])):
            error.__cause__ = error.__context__ = None
        # Leave the error of a system call unchanged. It has no text from a server, and callers rely
        # on its type.
        is_local = isinstance(error, OSError) and error.errno is not None
        if is_local or not self._reveals(error):
            return True
        error.args = (self.redact(str(error)),)
        return isinstance(error, MpqueueError) or str(error) == error.args[0]


def _occurrences(secret: str, text: str) -> Iterator[tuple[int, int]]:
    pattern = re.escape(secret[:_PREFIX_MIN])
    if len(secret) < _PREFIX_MIN:  # An escape sequence such as \n also ends a word.
        pattern = rf"(?:(?<![^\W_])|(?<=\\[rnt])|(?<=\\x..)){pattern}(?![^\W_])"
    for match in re.finditer(f"(?={pattern})", text, re.IGNORECASE):
        start = match.start()
        same = (one.lower() == two.lower() for one, two in zip(text[start:], secret, strict=False))
        length = sum(takewhile(bool, same))
        if length == len(secret) or not re.fullmatch(rf"{_OWN_WORDS}\W?", secret[:length]):
            yield start, start + length


def _chain(error: BaseException) -> list[BaseException]:
    """Return an exception, followed by all of its causes and contexts."""
    found = [error]
    for each in found:
        for link in each.__cause__, each.__context__:
            if link is not None and link not in found:
                found.append(link)
    return found
