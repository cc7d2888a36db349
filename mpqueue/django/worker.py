"""The initializer and the handler that run Django tasks in the workers of a pool."""

import os
import pkgutil
import socket
import time
import traceback
from collections.abc import Awaitable
from datetime import datetime
from typing import Any

import django
from asgiref.sync import async_to_sync
from django import db
from django.apps import apps
from django.conf import settings
from django.core.cache import close_caches
from django.db.backends.signals import connection_created
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.base import DEFAULT_TASK_PRIORITY, TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone

from mpqueue._pool import completion
from mpqueue._pool.job import NeedsRestart, current_job
from mpqueue.django import cleanup, discovery
from mpqueue.exceptions import Reject, Retry

_FIELDS = {"task": str, "args": list, "kwargs": dict, "id": str, "run_after": float | None}
# An unknown or changed task may come from newer code than the pool runs. Such a task is retried for
# this many seconds after it was enqueued, so that a deploy has time to restart the pool.
_DEPLOY_SECONDS = 3600
_DEPLOY_DELAY_MAX = 30  # The maximum delay in seconds between those retries.


def close_connections() -> None:
    """Close the database and cache connections, so that forked workers do not share them."""
    for connection in db.connections.all(initialized_only=True):
        connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()
    close_caches()


def load_tasks(initializer: str | None) -> object:
    """Set up Django and import the tasks in a worker, and then call the project's initializer.

    `initializer` is the importable name of a function, or None. Return that function's result.
    """
    connection_created.connect(cleanup.record_borrower)
    if not apps.ready:  # The worker was not forked from the supervisor.
        django.setup()
    discovery.discover()
    return None if initializer is None else pkgutil.resolve_name(initializer)()


def run_task(alias: str, queue_name: str, pool_started: float, message: Any) -> None:
    """Run the task that a queue item describes, and clean up as Django does after a request.

    `alias` is the backend's key in the TASKS setting, `pool_started` is the Unix time at which the
    pool started, and `message` is the item's value. Raise Reject if the item does not describe a
    task. An exception from the task propagates to the pool.

    The item may name a task that this worker lacks, or whose parameters do not match the item's
    arguments. If the item was put after the pool started and is less than _DEPLOY_SECONDS old, it
    may come from newer code, so raise NeedsRestart to have it retried. Otherwise, raise LookupError
    for a missing task or TypeError for mismatched arguments.
    """
    result = _result(alias, queue_name, pool_started, message)
    db.reset_queries()
    db.close_old_connections()
    try:
        with cleanup.restoring_locale():
            _call(result)
    finally:
        cleanup.roll_back(close=False)
        db.close_old_connections()
        cleanup.recover_pools()
        close_caches()


def _result(alias: str, queue_name: str, pool_started: float, message: Any) -> TaskResult:
    if not isinstance(message, dict) or not all(
        isinstance(message.get(name), kind) for name, kind in _FIELDS.items()
    ):
        raise Reject("the item is not a Django task; add items to this queue with Task.enqueue()")
    job, now = current_job(), timezone.now()
    try:
        task = _find_task(message)
    except (LookupError, TypeError) as error:
        # The task is unknown or its parameters differ. During a deploy, the web server can run
        # newer code than the pool, so wait for the pool to be restarted. If the item was put before
        # the pool started, its task was removed or changed, and waiting would not help.
        age = time.time() - job.enqueued_at
        if job.enqueued_at > pool_started and age < _DEPLOY_SECONDS:
            delay = min(1 + abs(age) / 2, _DEPLOY_DELAY_MAX)
            raise NeedsRestart(str(error), delay=delay) from error
        raise
    return TaskResult(
        task=task.using(
            backend=alias,
            queue_name=queue_name,
            priority=DEFAULT_TASK_PRIORITY,
            run_after=_datetime(message.get("run_after")),
        ),
        id=message["id"],
        status=TaskResultStatus.RUNNING,
        enqueued_at=_datetime(job.enqueued_at),
        started_at=now,
        last_attempted_at=now,
        finished_at=None,
        args=message["args"],
        kwargs=message["kwargs"],
        backend=alias,
        errors=[],
        # Django derives the attempt number from the length of this list.
        worker_ids=["unknown"] * (job.attempts - 1) + [f"{socket.gethostname()}:{os.getpid()}"],
    )


def _find_task(message: dict[str, Any]) -> Task:
    task = discovery.find(message["task"])
    if task is None:
        raise LookupError(
            f"the task {message['task']} is not in the tasks module of any installed application; "
            "restart the pool if the task is new, or define it again if it was renamed or moved"
        )
    discovery.check_arguments(task, message["args"], message["kwargs"])
    return task


def _datetime(seconds: float | None) -> datetime | None:
    zone = timezone.get_default_timezone() if settings.USE_TZ else None
    return None if seconds is None else datetime.fromtimestamp(seconds, zone)


def _call(result: TaskResult) -> None:
    # The signals are sent with send_robust(), so that a receiver cannot change a job's outcome.
    sender = type(task_backends[result.backend])
    task_started.send_robust(sender, task_result=result)
    context = [TaskContext(task_result=result)] if result.task.takes_context else []
    try:
        # Call the function directly. If an `async def` task leaves asyncio tasks running,
        # Task.call() would cancel them, whereas completion.finish() waits for them.
        value = result.task.func(*context, *result.args, **result.kwargs)
        value = completion.finish(value, async_to_sync(_await), shared_loop=False)
        cleanup.require_committed()
        cleanup.run_commit_callbacks()
    except BaseException as error:
        if isinstance(completion.unwrap_request(error), Retry):
            _finish(sender, result, TaskResultStatus.READY)
            raise
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        result.errors.append(TaskError(exception_class_path=path, traceback=traceback.format_exc()))
        # Send the signal inside the `except` clause, because Django logs the current exception.
        _finish(sender, result, TaskResultStatus.FAILED)
        raise
    object.__setattr__(result, "_return_value", value)
    _finish(sender, result, TaskResultStatus.SUCCESSFUL)


async def _await(value: Awaitable[object]) -> object:
    return await value


def _finish(sender: type, result: TaskResult, status: TaskResultStatus) -> None:
    # Roll back before the signal, so that its receivers do not write in the task's transaction. If
    # the task raised, also close its connections, which may still hold locks or changed settings.
    cleanup.roll_back(close=status != TaskResultStatus.SUCCESSFUL)
    # TaskResult is frozen. Django's own backends update it in the same way.
    object.__setattr__(result, "status", status)
    if result.is_finished:
        object.__setattr__(result, "finished_at", timezone.now())
    task_finished.send_robust(sender, task_result=result)
