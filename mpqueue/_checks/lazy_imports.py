"""Recognize the lazy imports of Python 3.15 that the application has not used yet.

The checks must not complete such an import early. The module may depend on a setting that the job
makes first, or it may be needed only in a branch that never runs. They remember the import instead,
and repeat their search once the application has completed it. Until then, the application cannot
have done any work through the imported name.
"""

import importlib
import sys
import types
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

_LAZY_IMPORT = getattr(types, "LazyImportType", None)


@dataclass(frozen=True)
class PendingImport:
    """The value of a name whose lazy import has not run, and of every attribute of that name."""

    namespace: dict[str, Any] = field(compare=False)
    name: str
    namespace_id: int

    def is_complete(self) -> bool:
        """Return whether the name now has its real value."""
        return self.name in self.namespace and type(self.namespace[self.name]) is not _LAZY_IMPORT

    def complete(self) -> None:
        """Run the import, as the application's first use of the name would."""
        if self.name in self.namespace:
            self.namespace[self.name] = self.namespace[self.name].resolve()
        else:
            importlib.import_module(f"{self.namespace['__name__']}.{self.name}")


def variable(namespace: dict[str, Any], name: str) -> object:
    """Return the value of a global variable, a `PendingImport`, or None if there is no value."""
    value = namespace.get(name)
    if type(value) is _LAZY_IMPORT or (name not in namespace and _is_submodule(namespace, name)):
        return PendingImport(namespace, name, id(namespace))
    return value


def _is_submodule(package: dict[str, Any], name: str) -> bool:
    """Return whether a lazy import names the submodule `name` of a package, or its contents."""
    prefix = f"{package.get('__name__')}.{name}."
    pending = tuple(getattr(sys, "lazy_modules", ())) if "__path__" in package else ()
    return any(f"{each}.".startswith(prefix) for each in pending)


def import_and_look_up(look_up: Callable[[str], object], name: str) -> object:
    """Return `look_up(name)` after completing the imports in its way, or None if one fails.

    Call this function only for a name that the application is about to use in any case.
    """
    while type(value := look_up(name)) is PendingImport:
        # The application gets the error of a failed import when it uses the name.
        with suppress(Exception, SystemExit):
            value.complete()
        if not value.is_complete():
            return None
    return value
