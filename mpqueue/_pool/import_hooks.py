"""Call a function after a module is imported, without importing that module.

A worker observes some libraries by wrapping their methods or listening to their events. Importing
them in advance would slow down the start of every worker, and a job may import one at any time.
"""

import importlib
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

_callbacks: dict[str, list[Callable[[ModuleType], None]]] = {}
_searching: set[str] = set()


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call `callback` with the module `name` when it is imported, or now if it already is."""
    if sys.modules.get(name) is not None:
        # import_module() waits if another thread is still executing the module.
        callback(importlib.import_module(name))
        return
    _callbacks.setdefault(name, []).append(callback)
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


class _Finder:
    """A meta path finder that wraps the loader of each module that has callbacks."""

    @staticmethod
    def find_spec(name: str, path: Any = None, target: Any = None) -> Any:
        # Another finder may delegate to this one. Python's import lock protects `_searching`.
        if name not in _callbacks or name in _searching:
            return None
        _searching.add(name)
        try:
            finders = [each for each in sys.meta_path if hasattr(each, "find_spec")]
            spec: Any = next(filter(None, (x.find_spec(name, path, target) for x in finders)), None)
        finally:
            _searching.remove(name)
        if spec and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(spec.loader, name)
        return spec


class _Loader:
    """A proxy for a loader that calls a module's callbacks after executing the module."""

    def __init__(self, loader: Any, name: str) -> None:
        self._loader, self._name = loader, name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        # Restore the real loader, because some libraries select their behavior by its type.
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        for callback in _callbacks.pop(self._name, ()):
            callback(module)
