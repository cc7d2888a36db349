"""Decide whether a wait for an item or for space can let gevent's other greenlets run.

native/python/handle/waiter.c imports this module only after gevent.monkey has been imported.
"""

import sys
import sysconfig
import time
from collections.abc import Callable

from mpqueue._util import log

# On free-threaded Python, a wait must not switch greenlets. The C extension keeps its lock state on
# the C stack, and a switch replaces that stack.
_FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
_warned = False


def sleeper() -> Callable[[float], None] | None:
    """Return a sleep function that lets other greenlets run, or None to block the whole thread."""
    global _warned
    monkey, hubs = sys.modules.get("gevent.monkey"), sys.modules.get("gevent._hub_local")
    if monkey is None or hubs is None or not monkey.is_module_patched("time"):
        return None
    hub = hubs.get_hub_if_exists()
    # The hub is gevent's event loop. Block if this thread has no hub, because there are then no
    # other greenlets to run. Also block inside a callback of the hub, where gevent cannot switch.
    if hub is None or hub is sys.modules["greenlet"].getcurrent():
        return None
    # Unless threading is patched, another greenlet could block the whole thread by waiting for a
    # lock that the sleeping greenlet holds.
    if monkey.is_module_patched("threading") and not _FREE_THREADED:
        return time.sleep
    if not _warned:
        _warned = True
        cause = "Python is free-threaded" if _FREE_THREADED else "threading is not patched"
        log.warn_caller(
            f"waiting for a queue blocks all of gevent's greenlets, because {cause}; use a timeout "
            'of 0 and the recipe under "Consume with gevent" in docs/howto/asyncio.md'
        )
    return None
