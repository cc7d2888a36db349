"""The task backend, which turns each enqueued task into a queue item."""

import contextlib
import os
import time
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued
from django.utils import timezone

from mpqueue._core.queue import Queue
from mpqueue._core.unpickling import reopen
from mpqueue._util import descriptors
from mpqueue._util.paths import absolute
from mpqueue.codecs import dicts
from mpqueue.django import discovery, validation
from mpqueue.exceptions import MpqueueError, QueueRemoved

# The open queues of this process. They are kept here because Django creates a separate Backend
# object for each thread and ASGI request. No lock guards this dict, because a fork could leave the
# lock held in the child.
_handles: dict[tuple[str, str], Queue[Any]] = {}


class Backend(BaseTaskBackend):
    """A `django.tasks` backend that stores tasks in mpqueue queues.

    It supports `run_after`, named queues, `takes_context` and `async def` tasks. It does not
    support priorities or retrieving results. `manage.py mpqueue_work` runs the tasks.

    The backend's entry in the `TASKS` setting has these keys:

    - `LOCATION`: The absolute path of a directory, which is created if its parent exists. Each
      queue is a subdirectory of it.
    - `QUEUES`: The queue names. The default is `["default"]`, and an empty list allows any name.
    - `OPTIONS`: Keyword arguments for `mpqueue.Queue`. The default codec is "json".

    Example:
        ::

            TASKS = {"default": {"BACKEND": "mpqueue.django.Backend", "LOCATION": "/srv/spool"}}
    """

    __module__ = "mpqueue.django"

    supports_defer = True
    supports_async_task = True
    supports_get_result = False
    supports_priority = False

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        # Check the types of the settings now instead of in Django's system checks. Django already
        # uses QUEUES when a task is imported, which can happen before those checks run.
        validation.require_types(alias, params)
        super().__init__(alias, params)
        self._params = params

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Put a task in its queue. `Task.enqueue()` calls this method.

        On return the task is as durable as any put, which by default means that it is on disk. The
        put is not part of a database transaction, and does not wait for one to commit.

        Args:
            task: A task that is defined in, or imported into, the `tasks` module of an installed
                application.
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.

        Returns:
            A result with the status READY. It cannot be refreshed.

        Raises:
            InvalidTask: The task uses an unsupported feature, or is not in a `tasks` module.
            TypeError: The arguments do not match the task's parameters, or one has a type that JSON
                cannot represent.
            ValueError: An argument has a value that JSON cannot represent, such as NaN, or is a
                QueryDict with several values for one key.
            ImproperlyConfigured: The backend's settings are invalid.
            Full: The queue is full. The call does not wait for space.
            QueueRemoved: The queue was deleted or replaced. The next call opens the path again,
                and creates the queue if necessary.
            MpqueueError: The put failed for another reason; see `Queue.put`.
        """
        self.validate_task(task)
        if (found := discovery.find(task.module_path)) and found.func is not task.func:
            discovery.discover(task.module_path)  # The module may have been reloaded.
            found = discovery.find(task.module_path)
        if found is None or found.func is not task.func:
            raise InvalidTask(
                f"workers would not find the task {task.module_path}; define it in, or import it "
                "into, the tasks module of an application in INSTALLED_APPS, and give its function "
                "a name that no other task has"
            )
        discovery.check_arguments(task, args, kwargs)
        result = TaskResult(
            task=task,
            id=uuid.uuid4().hex,
            status=TaskResultStatus.READY,
            enqueued_at=timezone.now(),
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        # Refuse a multidict, such as a QueryDict, that has several values for a key. TaskResult has
        # silently kept only one of them in its copy of the arguments, so check the originals.
        for mapping in dicts.dict_subclasses([args, kwargs]):
            dicts.require_single_values(mapping)
        message = {
            "task": task.module_path,
            "args": result.args,
            "kwargs": result.kwargs,
            "id": result.id,
        }
        delay = None
        if task.run_after is not None:
            message["run_after"] = task.run_after.timestamp()
            delay = max(0.0, message["run_after"] - time.time())
        queue = self.get_queue(task.queue_name)
        try:
            queue.put_nowait(message, delay=delay)
        except QueueRemoved as error:
            # The queue's directory was deleted or replaced. Do not retry with a new handle, because
            # the put may already have added the task to the old queue. The caller must also see the
            # error, because earlier tasks may have been lost with that queue.
            _discard_handle((self.alias, task.queue_name), queue)
            error.add_note("The task backend has closed the queue. The next enqueue() reopens it.")
            raise
        # send_robust() catches exceptions from signal receivers. If one propagated, the caller
        # would believe that the task was not enqueued.
        task_enqueued.send_robust(type(self), task_result=result)
        return result

    def get_queue(self, name: str = "default") -> Queue[Any]:
        """Return this process's handle on a queue, creating the queue if necessary.

        Use the handle for statistics and dead letters. It is shared, so do not close it.

        Args:
            name: One of the names in `QUEUES`, or any valid name if `QUEUES` is empty.

        Raises:
            ImproperlyConfigured: The backend's settings are invalid or do not list the queue.
        """
        key = (self.alias, name)
        if (queue := _handles.get(key)) is None:
            opened = self._open(name)
            # If another thread has opened the same queue in the meantime, use its handle.
            if (queue := _handles.setdefault(key, opened)) is not opened:
                opened.close()
        return queue

    def _open(self, name: str) -> Queue[Any]:
        if error := next(validation.errors(self.alias, self._params), None):
            raise ImproperlyConfigured(f"{error.msg}; {error.hint}")
        if self.queues and name not in self.queues:
            raise ImproperlyConfigured(
                f"TASKS[{self.alias!r}] has no queue {name!r}; add it to QUEUES, or use one of: "
                + ", ".join(sorted(self.queues))
            )
        if not validation.NAME.fullmatch(name):
            raise ImproperlyConfigured(
                f"{name!r} is not a valid queue name; {validation.NAME_RULE}"
            )
        location = self._params["LOCATION"]
        # Check the directory here instead of in Django's system checks, which may run on a build
        # machine that lacks it.
        if not os.path.isdir(parent := os.path.dirname(absolute(location))):
            raise ImproperlyConfigured(
                f"TASKS[{self.alias!r}]['LOCATION'] is in {parent}, which is not an accessible "
                "directory; create that directory, or correct the setting"
            )
        _create_directory(location)
        options: dict[str, Any] = {"codec": "json", **self.options}
        if isinstance(options["codec"], str):
            return Queue(os.path.join(location, name), **options)
        queue = _Handle(os.path.join(location, name), **options)
        queue.alias = self.alias
        return queue

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Return the problems in the backend's settings, for Django's system checks.

        Args:
            **kwargs: Ignored.
        """
        messages = list(validation.errors(self.alias, self._params))
        if not apps.is_installed("mpqueue.django"):
            text = "the mpqueue_work command, which runs the tasks, is not available"
            hint = 'add "mpqueue.django" to INSTALLED_APPS'
            messages.append(checks.Warning(text, hint, id="mpqueue.W001"))
        return messages


class _Handle(Queue[Any]):
    """A queue that is pickled without its codec. Unpickling gets the codec from the settings.

    A pool pickles the queue for its workers, but a codec that holds keys cannot be pickled.
    """

    alias: str

    def __reduce__(self) -> tuple[Any, ...]:
        _, (_, path, options) = super().__reduce__()
        return _reopen, (self.alias, path, {**options, "codec": None})


def _reopen(alias: str, path: str, options: dict[str, Any]) -> Any:
    codec = settings.TASKS[alias].get("OPTIONS", {}).get("codec", "json")
    return reopen(Queue, path, {**options, "codec": codec})


def _create_directory(path: str) -> None:
    """Create a directory durably, because a power cut must not remove the queues in it."""
    parent = os.path.dirname(absolute(path))
    with contextlib.suppress(FileExistsError):
        os.mkdir(path)
        if os.geteuid() == 0:  # If root creates the directory, give it to the owner of the parent.
            owner = os.stat(parent)
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    # Flush the parent even if the directory existed, because another process may have created it
    # without flushing yet.
    descriptors.try_sync(parent)


def _discard_handle(key: tuple[str, str], queue: Queue[Any]) -> None:
    """Close the handle of a removed queue, so that the next `get_queue()` opens the path again."""
    if _handles.get(key) is queue:
        _handles.pop(key, None)
    with contextlib.suppress(MpqueueError, OSError):
        queue.close()


def _close_handles(*, setting: str, **kwargs: object) -> None:
    """Close the cached handles when the TASKS setting changes, as with override_settings()."""
    while setting == "TASKS" and _handles:
        _handles.popitem()[1].close()


setting_changed.connect(_close_handles)
