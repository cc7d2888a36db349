"""Prepare the statement that each batch repeats, because planning it takes longer than running it.

A connection pooler can run each transaction in a different server process, which would lack the
statement. Statements are therefore prepared only if the session is connected directly.
"""

import secrets
from typing import Any


class Statements:
    """The prepared statements of one session."""

    def __init__(self, session: Any, enabled: bool) -> None:
        self._session = session
        self._names: dict[bytes, bytes] = {}
        # Detect a connection pooler. The process ID that it reports at login is made up, and so
        # differs from pg_backend_pid().
        query = f"SELECT WHERE pg_backend_pid() = {session.info.backend_pid}"
        self._enabled = enabled and bool(session.execute(query).rowcount)

    def bind(self, template: bytes, *literals: bytes) -> bytes:
        """Return a statement that runs `template` with an SQL literal in place of each `%b`.

        Write a table's OID as `'name'::text::regclass`, which is looked up at each execution. A
        constant OID would keep referring to the old table if another table with that name were
        created in a schema that comes earlier in the search path.
        """
        if not self._enabled:
            return template % literals
        if template not in self._names:
            name = b"mpqueue_" + secrets.token_hex(8).encode()
            text = template % tuple(b"$%d" % (number + 1) for number in range(len(literals)))
            self._session.execute(b"PREPARE %b AS %b" % (name, text))
            self._names[template] = name
        return b"EXECUTE %b (%b)" % (self._names[template], b", ".join(literals))
