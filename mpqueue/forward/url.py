"""Validate sink URLs before a client library parses them, split their hosts, and redact them.

A typo can move a secret into any part of a URL. Messages therefore show the hosts, ports and
database only if the whole URL matches a strict grammar. If the hosts or ports do not match,
`check()` rejects the URL without quoting any part of it. If only the path or options do not match,
the URL may still work, so it is accepted but is *ambiguous* (see `is_ambiguous()`). Messages show
only the scheme of an ambiguous URL, and `concealing()` removes its other parts from connection
errors.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import SplitResult, quote, unquote, unquote_plus, urlsplit

from mpqueue.forward.redaction import Redactor
from mpqueue.forward.sink import SinkError

_QUOTE = (
    "special characters in the URL's password must be percent-encoded; for example, write "
    "/ as %2F, ? as %3F, # as %23 and % as %25"
)
_SPACE = (
    "the URL contains a space; remove any command-line options from it, write credentials as "
    "SCHEME://USER:PASSWORD@HOST, and write a space in a name as %20"
)
_IPV6 = r"\[?[0-9a-fA-F]*:[0-9a-fA-F:.]+(%[\w.-]+)?]?"
# Matches a character that is not a delimiter, that is, one that cannot separate a password from
# other text or enclose it. The Unicode range excludes the full-width forms of : ; < = > ? and @.
_PLAIN = r"""[^][\s@:/?#&=;,"'<>{}\\\uff1a-\uff20]"""
_OPTION = (
    r"\w*(password|secret)=[^&@#]*"
    rf"|\w+=(/({_PLAIN}|/)+@|(?<=host=)@|({_PLAIN}|[/,:])*)({_PLAIN}|/)*"
    r"|(?=&|\Z)"
)
# Matches a URL up to its first ambiguous delimiter. In a PostgreSQL URL, a second @ after a
# password is ambiguous, because libpq ends the credentials at the first @ and would parse the rest
# of the password as the host.
_UNAMBIGUOUS = re.compile(
    rf"(redis\+unix://([^/?#]*@)?({_PLAIN}|/|:\d+\b)*"
    r"|(postgres(ql)?://([^/?#:]*@|[^/?#@]*@)?|[\w+]+://([^/?#]*@)?)"
    rf"({_PLAIN}|[:,\s]|(?<![^/@,\s])\[[^][]*])*(/{_PLAIN}*(/\d*(?![^/?])){{0,2}})?)"
    rf"(\?({_OPTION})(&({_OPTION}))*)?"
)
_HIDDEN = "parts of the URL are hidden because they could be a misplaced password"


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
    if has_password and re.search("[/#]", secret):
        raise ValueError(_QUOTE)
    if re.search("%(?![0-9a-fA-F]{2})", url):
        raise ValueError("the URL has a % without two hexadecimal digits; write a literal % as %25")
    try:
        # The path of a Unix socket can have any encoding.
        unquote(secret if url.startswith("redis+unix:") else url, errors="strict").encode()
    except UnicodeError:
        raise ValueError(
            "the URL is not valid UTF-8 after percent-decoding; write a literal % as %25, and "
            "encode other characters as UTF-8"
        ) from None
    if "=" in rest[len(secret + at) :].partition("?")[0]:
        raise ValueError("the URL's options must follow a ?; elsewhere, write = as %3D")
    # The path of a PostgreSQL socket may contain @.
    is_postgres = url.startswith("postgres")
    login = re.match("(?i)[^/@]*@(?=%2F)", rest) if is_postgres else None
    login = login or re.match("([^/]*@)?", secret + at)
    assert login is not None
    rest = rest[login.end() :]
    if is_postgres:  # Only libpq accepts percent-encoded digits in a port.
        rest = re.sub("%3([0-9])", r"\1", rest)
    end = "[/?#]" if url.startswith("redis") else "[/?]"  # Redis clients ignore a fragment.
    for address in re.split(end, rest)[0].split(","):
        if problem := _problem_with(address.strip()):
            # If an @ follows, the apparent address is probably part of USER:PASSWORD.
            raise ValueError(f"{problem}; {_QUOTE}" if "@" in rest else problem)


def _problem_with(address: str) -> str:
    """Return the reason why `address` is not a valid HOST or HOST:PORT, or "" if it is valid."""
    if re.search(r"\s", address):
        return _SPACE
    if "#" in address and not address.upper().startswith(("%2F", "%40")):
        return "the URL's host or port contains #; remove the # and the text that follows it"
    if not (
        match := re.fullmatch(r"(?i)(\[[^][]*]|%(?:2F|40)[^:]*|[^][:]*)(?::([^][]*))?", address)
    ):
        return "invalid host in the URL; enclose an IPv6 address, and nothing else, in [ and ]"
    host, port = match.groups()
    if port and not (re.fullmatch("0*[0-9]{1,5}", port) and 0 < int(port) < 1 << 16):
        return (
            "a port in the URL is invalid; it must be a number from 1 to 65535, and a login must "
            "precede the host, as in SCHEME://USER:PASSWORD@HOST:PORT"
        )
    name = host if host.startswith("[") else unquote(host)
    if name.startswith(("/", "@")) or re.fullmatch(_IPV6, name):  # A socket can have any name.
        return ""
    if "@" in name:
        return "the URL's host contains %40; write the @ before the host literally"
    try:
        encoded = name.encode("idna")
    except UnicodeError:
        return "invalid host in the URL: a label is empty, too long or not a valid Unicode name"
    if not re.fullmatch(rb"[\w.-]*", encoded):
        return "invalid host in the URL; use only letters, digits, hyphens, underscores and dots"
    return ""


def servers(url: str) -> list[SplitResult]:
    """Validate a URL with a comma-separated list of hosts, and return one URL for each host.

    This is stricter than `check()`, because urllib also misparses a password that contains "?".
    """
    check(url)
    before, hosts, after = _around_hosts(url)
    if not url.startswith("redis+unix:") and re.search(r"[^\s,]\s+[^\s,]", redacted(url)):
        raise ValueError(_SPACE)
    found = [_split(before + host.strip() + after) for host in hosts.split(",")]
    if len(found) > 1 and not all(parts.hostname for parts in found):
        raise ValueError("the URL's list of hosts has an empty entry; remove the extra comma")
    return found


def is_ambiguous(url: str) -> bool:
    """Return whether the apparent hosts, ports or database of a valid URL could include a secret.

    That is the case if the path or an option contains an unescaped delimiter. For example, in
    `redis://a:1/2?password=b@c`, the password may be either `b@c` or `1/2?password=b`. Clients
    assume the former, so the URL is valid, but messages must not show any part of it.

    `url` may also be a comma-separated list of NATS URLs.
    """
    return bool(_ambiguous_delimiter(url))


def _ambiguous_delimiter(url: str) -> str:
    """Return the first character that makes a URL ambiguous, or "" if there is none."""
    for each in re.split(",(?=nats://|tls://)", url):
        match = _UNAMBIGUOUS.match(each := each.rstrip("\r\n"))
        if rest := each[match.end() if match else 0 :]:
            return rest[0]
    return ""


def conceal(url: str, text: str) -> str:
    """Return the text of a connection error without any part of `url`, if that URL is ambiguous."""
    if not (delimiter := _ambiguous_delimiter(url)) or _HIDDEN in text:
        return text
    rest = url.partition("://")[2]
    # urllib removes tabs and line breaks, which joins the words around them.
    forms = [rest, re.sub("[\t\r\n]", "", rest)]
    forms += [decode(form) for form in forms for decode in (unquote, unquote_plus)]
    # Redact the whole path as well as its words, because a server can truncate it mid-word.
    parts = {form.partition("/")[2].partition("?")[0] for form in forms}
    parts.update(re.findall(f"{_PLAIN}+", re.sub(r"[?&]\w+=", " ", " ".join(forms))))
    return (
        f"{Redactor(parts).redact(text)} ({_HIDDEN}; if the {delimiter!r} belongs to a name, "
        f"password or option value, write it as {quote(delimiter, safe='')})"
    )


@contextmanager
def concealing(url: str) -> Iterator[None]:
    """Remove every part of an ambiguous URL from a connection error, but keep the cause."""
    try:
        yield
    except SinkError as error:
        if (text := conceal(url, str(error))) == str(error):
            raise
        raise type(error)(text) from None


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
