"""Find the tasks of a project.

A queue item selects one of these tasks by name. It can never choose a module to import or select
another callable, so write access to a queue does not allow running arbitrary code.
"""

import importlib
import types
from collections.abc import Mapping, Sequence
from typing import Any

from django.apps import apps
from django.tasks import Task
from django.utils.module_loading import module_has_submodule

from mpqueue._util.signatures import signature_of

_LAZY_IMPORT = getattr(types, "LazyImportType", None)  # Python 3.15 adds lazy imports.
_tasks: dict[str, Task] = {}


def discover(name: str | None = None) -> None:
    """Import the `tasks` module of each installed application, and record the tasks in it.

    If the task `name` is not among them, complete the lazy imports of those modules until it is
    found. The remaining imports stay lazy.
    """
    found: dict[str, Task] = {}
    pending: list[tuple[types.ModuleType, str]] = []

    def record(value: Any) -> None:
        # isinstance() would evaluate a lazy object to get its __class__.
        if issubclass(type(value), Task):
            found[value.module_path] = value

    for config in apps.get_app_configs():
        if module_has_submodule(config.module, "tasks"):
            module = importlib.import_module(f"{config.name}.tasks")
            for variable, value in vars(module).copy().items():
                record(value)
                if type(value) is _LAZY_IMPORT:
                    pending.append((module, variable))
    if name is not None:
        function = name.rpartition(".")[2]
        for module, variable in sorted(pending, key=lambda each: each[1] != function):
            if name in found:
                break
            try:
                record(getattr(module, variable))
            except Exception:
                # An import with another name is probably unrelated, such as an optional package.
                if variable == function:
                    raise
    _tasks.update(found)


def find(name: str) -> Task | None:
    """Return the task whose `module_path` is `name`, or None if there is none.

    If the name is not known yet, `discover` is called first.
    """
    if name not in _tasks:
        discover(name)
    return _tasks.get(name)


def check_arguments(task: Task, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
    """Raise TypeError if the task's function does not accept the arguments."""
    context = [None] if task.takes_context else []
    try:
        signature_of(task.func).bind(*context, *args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"the arguments do not match the task {task.module_path}: {error}; correct the call, "
            "or restart the processes that run an older version of the task"
        ) from None
