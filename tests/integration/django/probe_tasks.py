"""The `tasks` module of the application "probe", which the tests add to the project.

Everything that a test observes is printed as one JSON list per line.
"""

import asyncio
import json
import os
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.tasks import task
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone, translation
from django.utils.functional import SimpleLazyObject

import mpqueue

lazy = SimpleLazyObject(lambda: 1 / 0)  # Discovery must not evaluate this.


def show(*values):
    os.write(1, f"{json.dumps(values)}\n".encode())


@task
def echo(*args, **kwargs):
    show(args, kwargs)


@task
async def echo_async(value):
    async def later():
        await asyncio.sleep(0)
        show(value, await sync_to_async(query)("SELECT 1"))

    asyncio.create_task(later())  # noqa: RUF006 - The worker must wait for this task.


@task
def echo_wrapped(value):  # A synchronous decorator makes an async task look like this.
    return echo_async.func(value)


@task(backend="immediate", priority=5)
def foreign():
    show("foreign")


@task(takes_context=True)
def describe(context):
    result = context.task_result
    show(result.id, result.task.queue_name, result.started_at >= result.task.run_after)


@task(takes_context=True)
def misbehave(context, *actions):
    action = actions[context.attempt - 1]
    if action == "retry" and not os.path.exists("retried"):
        open("retried", "w").close()
        raise mpqueue.Retry(delay=0)
    if action == "raise":
        raise KeyError("broken")
    if action == "reject":
        raise mpqueue.Reject("hopeless")
    if action == "crash":
        os._exit(1)
    return object()  # A return value need not be serializable, because it is not stored.


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@task
def run_sql(sql):
    show(query(sql))


def not_a_task():
    show("called")


def trace_signals():
    def receiver(signal, task_result, **kwargs):
        name = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}
        errors = [error.exception_class.__name__ for error in task_result.errors]
        show(name[signal], task_result.status, task_result.attempts, *errors)
        raise RuntimeError("a broken receiver must not change the outcome")

    for signal in (task_enqueued, task_started, task_finished):
        signal.connect(receiver, weak=False)


@task
def leave_open(begin, sql, fail):
    if begin == "atomic":
        transaction.atomic().__enter__()
    elif begin == "manual":
        transaction.set_autocommit(False)
    else:
        connection.cursor().execute(begin)
    connection.cursor().execute(sql)
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    assert not fail


@task
def save(number):
    assert (translation.get_language(), timezone.get_current_timezone_name()) == ("en-us", "UTC")
    connection.cursor().execute("INSERT INTO saved VALUES (%s)", [number])


@task
def commit_manually():
    transaction.set_autocommit(False)
    with transaction.atomic():
        transaction.on_commit(lambda: echo.enqueue("follow-up"))
    transaction.commit()
    query("SELECT 1")


@task
def leak(how):
    if how == "thread":
        with ThreadPoolExecutor(1) as threads:
            threads.submit(query, "SELECT 1").result()
    else:
        connection.pool.open()
        connection.pool.getconn()
    connection.pool.timeout = 0.001  # This is enough to get a connection that is in the pool.
