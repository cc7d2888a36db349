"""Find the tasks of a project.

A queue item selects one of these tasks by name. It can never choose a module to import or select
another callable, so write access to a queue does not allow running arbitrary code.
"""

import importlib
from collections.abc import Mapping, Sequence

from django.apps import apps
from django.tasks import Task
from django.utils.module_loading import module_has_submodule

from mpqueue._util.signatures import signature_of

_tasks: dict[str, Task] = {}


def discover() -> None:
    """Import the `tasks` module of each installed application, and record the tasks in it."""
    for config in apps.get_app_configs():
        if module_has_submodule(config.module, "tasks"):
            module = importlib.import_module(f"{config.name}.tasks")
            for value in list(vars(module).values()):
                # isinstance() would evaluate a lazy object to get its __class__.
                if issubclass(type(value), Task):
                    _tasks[value.module_path] = value


def find(name: str) -> Task | None:
    """Return the task whose `module_path` is `name`, or None if there is none.

    If the name is not known yet, `discover` is called first.
    """
    if name not in _tasks:
        discover()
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
