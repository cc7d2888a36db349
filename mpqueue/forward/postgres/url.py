"""Validate a PostgreSQL URL without revealing its password."""

import re
from typing import Any

import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from mpqueue.forward.postgres.connection_errors import one_line
from mpqueue.forward.url import check

_NOWHERE = "/dev/null/nowhere"


def parse(url: str) -> dict[str, Any]:
    """Return the URL's parameters, or raise a ValueError that quotes no part of the URL."""
    check(url)
    # If an option contains @ and the URL has no path, libpq misreads the text before the @ as the
    # user and password, and the rest as the host.
    if re.match(r"[^/]*//[^/@]*\?[^/@]*=[^/@]*@", url):
        raise ValueError(
            "the URL is ambiguous; in an option, write @ as %40, and in a password, write ? as %3F"
        )
    try:
        given = conninfo_to_dict(url)
    except psycopg.ProgrammingError as error:
        raise ValueError(
            f"the PostgreSQL URL is invalid ({without_quotes(one_line(error))}); use the form "
            "postgresql://USER@HOST/DATABASE?NAME=VALUE&NAME=VALUE, and percent-encode special "
            "characters in the values, for example = as %3D"
        ) from None
    # libpq ends the credentials at the first @, so it would parse the rest of a password that
    # contains @ as the host. A valid host contains @ only if it is a Unix socket, either in the
    # socket's path or as the first character of its abstract name.
    if re.match("(?i)[^/]*//[^/@]*@(?!%2F)[^/?]+@", url):
        raise ValueError(
            "the URL has more than one @ before its host; in a user name or password, write @ as "
            "%40"
        )
    for key, value in given.items():
        numeric = key.startswith(("port", "keepalives", "tcp_user_timeout"))
        if numeric and not re.fullmatch("[0-9,]*", str(value)):
            raise ValueError(f"the URL's {key} must be a number")
        # Reject a connection string that was given as an option's value, because error messages
        # could quote it with its password. Options whose values are never shown are exempt.
        hidden = key.endswith(("password", "options", "application_name"))
        if not (hidden or key.startswith("oauth")) and re.search(
            r"://|^[^/]*:.*@|password\s*=", str(value)
        ):
            raise ValueError(
                f"the URL's {key} looks like a connection string; use a single URL of the form "
                "postgresql://USER:PASSWORD@HOST/DATABASE"
            )
    # libpq validates values only when it connects, so try a socket path that cannot exist.
    nowhere = make_conninfo(url, host=_NOWHERE, hostaddr="", port=1)
    trial = pq.PGconn.connect_start(nowhere.encode())
    message = trial.error_message.decode(errors="replace").strip()
    trial.finish()
    if message and _NOWHERE not in message:
        raise ValueError(without_quotes(message))
    return given


def without_quotes(message: str) -> str:
    """Return a message of libpq without the parts of the URL that it quotes."""
    return re.sub('".*"', "...", message, flags=re.DOTALL)
