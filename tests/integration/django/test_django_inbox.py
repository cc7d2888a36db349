"""An inbox or outbox commits with the ORM, whichever connection Django is using at the time."""

import json
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from conftest import RunPython

pytestmark = pytest.mark.each_value

PRELUDE = """
import contextlib, json, os, threading
import django, mpqueue
from django.conf import settings
from mpqueue.inbox import Inbox, TransactionError
from mpqueue.outbox import Outbox

os.chdir({directory!r})
settings.configure(DATABASES={{"default": {database!r}}})
django.setup()
from django.db import IntegrityError, close_old_connections, connection, models, transaction

class Sale(models.Model):
    number = models.IntegerField(unique=True)
    # The database checks this constraint only at the commit.
    refund_of = models.ForeignKey("self", models.CASCADE, null=True)
    class Meta:
        app_label = "shop"

def in_thread(function, *arguments):
    def run():
        function(*arguments)
        connection.close()
    (thread := threading.Thread(target=run)).start()
    thread.join()

def sales():
    return sorted(sale.number for sale in Sale.objects.all())

with connection.schema_editor() as editor:
    editor.create_model(Sale)
q = mpqueue.Queue("sales", codec="json", max_attempts=1)
try:
{body}
finally:
    q.close()
    for table in "shop_sale", "mpqueue_inbox", "mpqueue_inbox_commit_counters", "mpqueue_outbox":
        connection.cursor().execute(f"DROP TABLE IF EXISTS {{table}}")
    connection.close()
    getattr(connection, "close_pool", list)()
print(json.dumps(result))
"""
Run = Callable[[str], Any]


@pytest.fixture
def run(engine: str, request: pytest.FixtureRequest, run_python: RunPython, tmp_path: Path) -> Run:
    """Return a function that runs code after PRELUDE and returns its variable `result`."""
    database: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}
    database["OPTIONS"] = {"init_command": "PRAGMA journal_mode=WAL", "timeout": 60}
    if engine != "sqlite":
        host = str(request.getfixturevalue("server").data.parent)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "HOST": host}
        database |= {"USER": "tester", "OPTIONS": {"pool": engine == "pool"}}

    def runner(code: str) -> Any:
        body = textwrap.indent(textwrap.dedent(code), "    ")
        script = PRELUDE.format(directory=str(tmp_path), database=database, body=body)
        return json.loads(run_python(script))

    return runner


@pytest.mark.parametrize("engine", ["sqlite"])
def test_the_example_in_the_guide(run: Run) -> None:
    page = (Path(__file__).resolve().parents[3] / "docs/howto/transactions.md").read_text()
    example = page[page.index("def apply_sales") :].partition("```")[0]
    code = "q.put_many([1, 2])\napply_sales(q.consumer())\nresult = sales(), len(q)"
    assert run(example + code) == [[1, 2], 0]


@pytest.mark.parametrize("engine", ["sqlite", "postgres", "pool"])
@pytest.mark.parametrize("change", ["connection.close(); apply(item)", "in_thread(apply, item)"])
@pytest.mark.parametrize("argument", ["connection", "connection.connection"])
@pytest.mark.parametrize("autocommit", [True, False])
def test_an_item_is_acked_only_if_the_orm_has_committed(
    run: Run, change: str, argument: str, autocommit: bool
) -> None:
    saved, dead, callbacks = run(f"""
        def apply(item):
            transaction.set_autocommit({autocommit})
            with contextlib.suppress(IntegrityError, TransactionError), inbox.once(item) as fresh:
                transaction.on_commit(lambda: callbacks.append(item.value))
                Sale.objects.get_or_create(number=item.seq)
                if item.value == "fails at the commit":
                    Sale.objects.create(number=100, refund_of_id=-1)
                elif item.value == "fails":
                    Sale.objects.create(number=1)
                elif item.value == "hides a failure":
                    with contextlib.suppress(IntegrityError):
                        Sale.objects.create(number=1)
            transaction.set_autocommit(True)

        callbacks = []
        q.put_many(["first", "fails at the commit", "fails", "hides a failure", "last"])
        with q.consumer() as consumer, Inbox({argument}, consumer) as inbox:
            for item in consumer.drain():
                {change}
        result = sales(), [json.loads(letter.body) for letter in q.dead], callbacks
    """)
    assert (saved, callbacks) == ([1, 5], ["first", "last"])
    assert dead == ["fails at the commit", "fails", "hides a failure"]


@pytest.mark.parametrize("engine", ["sqlite", "pool"])
def test_threads_share_an_outbox_and_commit_it_with_their_own_changes(run: Run) -> None:
    saved, bodies = run("""
        def sell(number):
            with contextlib.suppress(IntegrityError), transaction.atomic():
                outbox.add(b"%d" % number)
                Sale.objects.create(number=number)

        outbox = Outbox(connection)
        for number in 1, 1, 2:
            in_thread(sell, number)
        (cursor := connection.cursor()).execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        result = sales(), [int(body) for (body,) in cursor.fetchall()]
    """)
    assert saved == bodies == [1, 2]


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["pool"])
def test_an_inbox_refuses_a_transaction_that_it_cannot_commit(run: Run) -> None:
    assert run("""
        q.put_many([1, 2])
        with q.consumer() as consumer, Inbox(connection, consumer) as inbox:
            with contextlib.suppress(TransactionError), transaction.atomic():
                with inbox.once(consumer.reserve()):
                    Sale.objects.create(number=1)
            with contextlib.suppress(TransactionError), inbox.once(consumer.reserve()):
                Sale.objects.create(number=2)
                close_old_connections()
        result = sales(), len(q.dead)
    """) == [[], 2]


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["sqlite"])
def test_an_inbox_joins_the_other_inboxes_that_wait_for_the_write_lock(run: Run) -> None:
    assert run("""
        from mpqueue._util import sqlite_locks

        q.put(1)
        waiting = set()
        with q.consumer() as consumer, Inbox(connection, consumer) as inbox:
            inbox.prune()
            trace = lambda _: waiting.update(sqlite_locks._writers.values())
            connection.connection.set_trace_callback(trace)
            with inbox.once(consumer.reserve()):
                result = [os.path.basename(path) for path in waiting]
    """) == ["db"]


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["postgres"])
def test_django_replaces_a_connection_that_only_the_inbox_saw_fail(run: Run) -> None:
    assert run("""
        connection.close_at, result = None, []  # This is the effect of CONN_MAX_AGE=None.
        pid = connection.connection.info.backend_pid
        with q.consumer() as consumer, Inbox(connection, consumer) as inbox:
            in_thread(lambda: connection.cursor().execute(
                "SELECT pg_terminate_backend(%s, 60000)", [pid]))
            for _ in range(2):
                close_old_connections()
                with contextlib.suppress(django.db.OperationalError):
                    result = [inbox.prune()]
    """) == [None]


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["sqlite", "postgres"])
def test_an_inbox_detects_a_missing_counter_table_through_djangos_exceptions(run: Run) -> None:
    assert run("""
        from mpqueue.inbox import DatabaseRolledBack

        q.put_many([1, 2])
        with q.consumer() as consumer, contextlib.suppress(DatabaseRolledBack):
            inbox = Inbox(connection, consumer)
            for item in consumer.drain():
                with inbox.once(item):
                    Sale.objects.create(number=item.value)
                connection.cursor().execute("DROP TABLE mpqueue_inbox_commit_counters")
        result = sales(), len(q)
    """) == [[1], 1]


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["sqlite"])
def test_watch_recovers_the_changes_made_after_a_migration(run: Run) -> None:
    error, changes = run("""
        try:
            with transaction.atomic():
                Outbox(connection)
        except TransactionError as failure:
            error = str(failure)
        Sale.objects.create(number=1)
        Outbox(connection).watch("shop_sale")
        (field := models.IntegerField(default=0)).contribute_to_class(Sale, "added")
        with connection.schema_editor() as editor:
            editor.add_field(Sale, field)
        Sale.objects.create(number=2)
        Sale.objects.filter(number=1).delete()
        Outbox(connection).watch("shop_sale")
        rows = connection.cursor().execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        result = error, [json.loads(body) for (body,) in rows]
    """)
    assert "mpqueue_outbox does not exist" in error
    assert [(each["op"], each["row"]["number"]) for each in changes] == [
        ("delete", 1),
        ("insert", 2),
    ]


@pytest.mark.parametrize("engine", ["sqlite"])
def test_a_view_can_construct_an_outbox_while_another_request_writes(run: Run) -> None:
    assert run("""
        Outbox(connection)
        connection.close()  # The next connection has not read the schema yet.
        with transaction.atomic():
            outbox = Outbox(connection)
            in_thread(lambda: Sale.objects.create(number=1))
            outbox.add(b"2")
            Sale.objects.create(number=2)
        result = sales()
    """) == [1, 2]


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["sqlite"])
def test_only_the_test_runners_database_may_be_in_memory(run: Run) -> None:
    assert run("""
        from mpqueue.outbox import WeakDurability

        def is_accepted():
            with contextlib.suppress(WeakDurability):
                return bool(Outbox(connection))
            return False

        connection.close()
        connection.settings_dict["NAME"] = ":memory:"
        result = [is_accepted()]
        connection.creation.create_test_db(verbosity=0)
        result.append(is_accepted())
    """) == [False, True]
