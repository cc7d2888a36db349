"""A durable, at-least-once queue that processes share through a directory.

Any number of processes can put items. One process at a time consumes them::

    q = mpqueue.Queue("spool")
    q.put(b"hello")
    with q.consumer() as consumer:
        for item in consumer:
            with item:  # Acks on success and nacks on an exception.
                handle(item.body)
"""

import _imp
import os
import sys
from importlib import import_module

# These names are imported on first use (PEP 562), so that this file runs quickly. It runs before
# __main__.py installs the CLI's signal handlers, and Ctrl-C prints a traceback until then.
_EXPORTS = {
    "Backup": "_model.stats",
    "Batch": "_core.batch",
    "Consumer": "_core.consumer",
    "DeadLetter": "_core.dead_letters",
    "DeadLetters": "_core.dead_letters",
    "Histogram": "_model.stats",
    "Item": "_core.consumer",
    "Job": "_pool.job",
    "Member": "_model.stats",
    "Options": "_model.options",
    "Queue": "_core.queue",
    "Repair": "_model.stats",
    "ReservedArray": "_core.reserved",
    "ReservedBatch": "_core.reserved",
    "Stats": "_model.stats",
    "Summary": "_pool.summary",
    "WorkerPool": "_pool.pool",
    "backup": "_core.admin",
    "current_job": "_pool.job",
    "destroy": "_core.admin",
    "inspect": "_core.admin",
    "repair": "_core.admin",
}
_SUBMODULES = ("_native", "codecs", "exceptions", "reader")

# A source checkout can shadow the installed package even though it has no C extension. In that
# case, also search the installed package's directory, which has the extension.
if not any(os.path.exists(f"{__path__[0]}/_native{end}") for end in _imp.extension_suffixes()):
    from pkgutil import extend_path

    __path__ = extend_path(__path__, __name__)


def _keep_imports_eager() -> None:
    """Exempt the import statements in this package from `python -X lazy_imports=all` (PEP 810).

    A postponed import fails if it runs in a finalizer at exit. It can also deadlock a child that is
    forked while another thread is running it.
    """
    previous = sys.get_lazy_imports_filter()

    def may_be_lazy(importer: str | None, *details: object) -> bool:
        ours = str(importer).partition(".")[0] == __name__
        return not ours and (previous is None or previous(importer, *details))

    sys.set_lazy_imports_filter(may_be_lazy)


if sys.version_info >= (3, 15) and sys.get_lazy_imports() == "all":
    _keep_imports_eager()


def _submodule(name: str) -> object:
    """Return a module of this package, and import it only if that has not happened yet.

    Finalizers run at exit after Python has emptied `sys.modules`, so even a repeated import fails
    there. The module is then still an attribute of its parent.
    """
    first, _, second = name.partition(".")
    found = globals().get(first)
    if found and second:
        found = getattr(found, second, None)
    return found or import_module(f"{__name__}.{name}")


def _load(name: str) -> object:
    if name == "__version__":
        return import_module("importlib.metadata").version(__name__)
    if name in _SUBMODULES:
        return _submodule(name)
    if name in _EXPORTS:
        return getattr(_submodule(_EXPORTS[name]), name)
    exceptions = _submodule("exceptions")
    if name == "__all__":
        return sorted([*_EXPORTS, *exceptions.__all__])
    if name in exceptions.__all__:
        return getattr(exceptions, name)
    raise AttributeError(f"module 'mpqueue' has no attribute {name!r}")


def __getattr__(name: str) -> object:
    try:
        return globals().setdefault(name, _load(name))
    except ModuleNotFoundError as error:
        if error.name != "mpqueue._native":
            raise
        raise ImportError(
            f"{__path__[0]} has no C extension (mpqueue._native) for this Python; "
            "if it is a source checkout, run `pip install .` first",
            name=error.name,
        ) from error


def __dir__() -> list[str]:
    return sorted({*globals(), *_load("__all__"), *_SUBMODULES, "__version__"})
