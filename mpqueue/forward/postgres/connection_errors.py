"""Explain why a PostgreSQL connection failed, and decide whether retrying can help."""

import re
from collections.abc import Mapping

import psycopg

from mpqueue.forward.listed import combine
from mpqueue.forward.redaction import Redactor
from mpqueue.forward.sink import LoginFailed, SinkError, SinkRefused, SinkUnavailable

_REFUSALS = (
    "authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    "pg_hba.conf rejects",
    "FATAL: role",
    "FATAL: database",
    "no such database",
)
"""Connection errors that retrying cannot fix. They have no SQLSTATE, so their text is matched."""
_IN_MAINTENANCE = re.compile("is not currently accepting connections|is disabled")
_NO_GREETING = (
    "connection timeout expired",
    "received invalid response",
    "expected authentication",
)
_READ_ONLY = ("session is read-only", "server is in hot standby mode", "make a writable connection")
_NO_PRIMARY = (
    "no host in the URL accepts writes; promote a standby, or add the primary to the URL's list of "
    "hosts"
)
# Maps a pattern in the text of a TLS error to its remedy. The first match applies.
_TLS_REMEDIES = {
    "server does not support SSL": "set ssl = on for the server, or change the URL's sslmode",
    "could not load private key|but not private key|does not match private key": (
        "check that sslkey names the key of the certificate in sslcert, and that sslpassword is "
        "correct if the key is encrypted"
    ),
    "requires a valid client certificate|alert unknown ca": (
        "set sslcert and sslkey to a client certificate that the server trusts"
    ),
}
_PERMANENT_ERRORS = re.compile("0[ABFLPZ]|2[48BD]|3B")
"""SQLSTATEs that a retry cannot fix, besides those of ProgrammingError and IntegrityError."""
# These server functions raise feature_not_supported if a standby is asked to run a serializable
# transaction or to read an unlogged table. A connection pooler can move a session to a standby
# during a failover, and the error ends when that server is promoted.
_STANDBY_CHECKS = ("GetSerializableTransactionSnapshot", "get_relation_info")


def is_permanent(error: psycopg.Error) -> bool:
    """Return whether the SQLSTATE of a failed request shows that a retry cannot succeed."""
    if error.diag.source_function in _STANDBY_CHECKS:
        return False
    return bool(_PERMANENT_ERRORS.match(error.sqlstate or ""))


def is_read_only(text: str) -> bool:
    """Return whether a connection error says that the server does not accept writes."""
    return any(words in text for words in _READ_ONLY)


def to_sink_error(error: Exception, hidden: str) -> SinkError:
    """Return the sink error for a failed connection. Only SinkUnavailable is retried.

    `hidden` is the URL's `options` parameter. Its values may be secret, so they are removed from
    the result and from the message of `error`.
    """
    # After several attempts, psycopg reports the last error and then lists all of them.
    text = one_line(error).rpartition("All failures were: - ")[2]
    for word in re.findall(r"(?:^|\s)(?:-c\s*)?(?:[\w.-]+=)?((?:\\.|\S)+)", hidden):
        word = " ".join(re.sub(r"\\(.?)", r"\1", word).split()) or word  # Remove escapes.
        text = re.sub(rf"(?<![\w.]){re.escape(word)}(?![\w.])", "...", text)
        error.args = (text,)  # Redact `error` too, because a traceback shows it as the cause.
    if login := getattr(error, "pgconn", None):
        # Hide the user name, which may be a misplaced password, unless the server has accepted it.
        # PostgreSQL's errors about the database prove that the login succeeded. PgBouncer's "no
        # such database" does not, and can show the user name as the default database name. The
        # server truncates names to 63 bytes.
        user = " ".join(login.user[:63].decode(errors="replace").split())
        if not re.search('(FATAL:|permission denied for) database "', text):
            text = text.replace(f'"{user}"', '"..."')
            text = re.sub(rf"(?<=no such database: ){re.escape(user)}(?!\S)", "...", text)
        error.args = (text,)
    if "in statement pooling mode" in text:
        remedy = "to create the tables, connect directly or set pool_mode to transaction"
        return SinkRefused(f"{text}; {remedy}")
    if "unsupported startup parameter" in text:
        return SinkRefused(
            f"{text}; the connection pooler rejects that parameter, so remove it from the URL or "
            "PGOPTIONS, and set it with ALTER ROLE instead"
        )
    remedy = next((each for key, each in _TLS_REMEDIES.items() if re.search(key, text)), "")
    if any(words in text for words in _REFUSALS) and not _IN_MAINTENANCE.search(text):
        kind = SinkRefused if re.search("(FATAL:|no such) database", text) else LoginFailed
        if not remedy:
            remedy = "check the URL's user, password and database"
            if kind is SinkRefused and login and login.db == login.user:
                remedy = "name an existing database in the URL; the default is the user name"
            # If an attempt with TLS was also rejected, requiring TLS would not help.
            if "no encryption" in text and "SSL encryption" not in text:
                remedy += ", and set sslmode=require if pg_hba.conf permits only TLS (hostssl)"
        return kind(f"{text}; {remedy}")
    if is_read_only(text):
        text = f"{_NO_PRIMARY} ({text})"
    elif remedy:
        text += f"; {remedy}"
    elif any(words in text for words in _NO_GREETING):
        text += "; check that the server is running and that the URL has a PostgreSQL port"
    return SinkUnavailable(text)


def host_error(error: Exception, hidden: str) -> SinkError:
    """Return the sink error for a failed connection to one host, with any password redacted."""
    failure = to_sink_error(error, hidden)
    # Attach `error`, so that scrub() can read the password from its connection. If libpq took the
    # password from the environment or from a file, it is not available anywhere else.
    failure.__cause__ = error
    Redactor(set()).scrub(failure)
    return failure


def combine_hosts(errors: Mapping[str, Exception], hidden: str, logged_in: bool) -> SinkError:
    """Return one sink error for a search in which no host of the URL could be used.

    `errors` maps each host's address to its connection error. `hidden` is the URL's `options`
    parameter, whose values are removed from the message. `logged_in` is true if the sink has
    connected before. See `listed.combine()` for how that affects retries.
    """
    # Leave out the read-only hosts. combine() would count them as temporarily unavailable, so the
    # forwarder could keep retrying even though the primary has rejected the login.
    failures = {
        address: host_error(error, hidden)
        for address, error in errors.items()
        if not is_read_only(str(error))
    }
    summary = _NO_PRIMARY if len(failures) < len(errors) else "no host in the URL can be reached"
    return combine(failures, summary, logged_in)


def one_line(error: Exception) -> str:
    """Return the message of an exception without line breaks."""
    return " ".join(str(error).split())
