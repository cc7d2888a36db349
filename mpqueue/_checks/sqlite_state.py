"""Remember facts about a sqlite3 connection, without keeping it and its write lock alive."""

import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any


@dataclass
class State:
    """What the checks for uncommitted writes remember about one sqlite3 connection."""

    reference: Callable[[], Any]  # Returns the connection, or None if it has been freed.
    # The connection's `total_changes` before the oldest work on an item that has not yet passed the
    # check for uncommitted writes, or None if there is no such work.
    unchecked_since: int | None = None
    is_confined: bool | None = None  # The cached result of is_confined().


_states: weakref.WeakKeyDictionary[Any, State] = weakref.WeakKeyDictionary()


def state_of(connection: Any) -> State:
    """Return the `State` of a sqlite3 connection, and create that object on first use."""
    from mpqueue._util.sqlite_locks import statement_cache, weak_reference

    if (key := statement_cache(connection)) is None:
        return State(lambda: None)
    return _states.get(key) or _states.setdefault(key, State(weak_reference(connection)))


def is_confined(connection: Any) -> bool:
    """Return whether only one thread can use a connection, which is the default in sqlite3."""
    import sqlite3

    state = state_of(connection)

    def probe() -> None:
        try:
            # Creating a cursor does not call SQLite, so it is safe while another thread does.
            sqlite3.Connection.cursor(connection)
        except sqlite3.ProgrammingError:
            state.is_confined = True
        else:
            state.is_confined = False

    # sqlite3 does not expose `check_same_thread`, so make a harmless call from another thread.
    if state.is_confined is None:
        with suppress(RuntimeError):  # The thread could not be started.
            (thread := threading.Thread(target=probe, name="mpqueue-probe", daemon=True)).start()
            thread.join()
    return bool(state.is_confined)
