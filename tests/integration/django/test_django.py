"""The Django backend, in the project of docs/howto/django.md with an additional application."""

import json
import os
import signal
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from databases import Server
from doc_project import Project

SETTINGS = """
from pathlib import Path
BASE_DIR = Path(__file__).parent
SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["shop", "probe"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db"}}
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
FILES = {
    "manage.py": """
        import os
        from django.core.management import execute_from_command_line
        if __name__ == "__main__":
            os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
            execute_from_command_line()
        """,
    "urls.py": """
        from django.urls import path
        from shop.views import order
        urlpatterns = [path("order", order)]
        """,
    "wsgi.py": """
        from django.core.wsgi import get_wsgi_application
        application = get_wsgi_application()
        from shop.tasks import send_notice
        send_notice.enqueue("admin@example.com", "Started")  # The workers inherit this handle.
        """,
    "shop/__init__.py": "",
    "probe/__init__.py": "",
    "probe/tasks.py": Path(__file__).with_name("probe_tasks.py").read_text(),
}
SCRIPT = """
import asyncio, datetime, os, django
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
from django.tasks import default_task_backend as backend
from django.utils import timezone
from probe.tasks import *

def attempt(call):
    try:
        call()
    except Exception as error:
        show(type(error).__name__, str(error))

if __name__ == "__main__":
"""


class Site(Project):
    def __init__(self, directory: Path) -> None:
        super().__init__("django.md", directory)
        self.write("settings.py", SETTINGS + (directory / "settings.py").read_text())
        immediate = {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}
        self.configure(f"TASKS['immediate'] = {immediate}")
        for name, text in FILES.items():
            self.write(name, textwrap.dedent(text))

    def configure(self, text: str) -> None:
        with (self.directory / "settings.py").open("a") as file:
            print(textwrap.dedent(text), file=file)

    def python(self, code: str) -> list[Any]:
        self.write("script.py", SCRIPT + textwrap.indent(textwrap.dedent(code), "    "))
        return _lines(self.run("python script.py").stdout)

    def work(self, options: str = "", status: int = 0) -> list[Any]:
        command = f"python manage.py mpqueue_work -j 1 --until-empty {options} >output"
        self.stderr = self.run(command, status).stderr
        return _lines((self.directory / "output").read_text())

    def queue(self, name: str = "default") -> mpqueue.Queue[Any]:
        (self.directory / "spool").mkdir(exist_ok=True)
        return mpqueue.Queue(self.directory / "spool" / name, codec="json")


def _lines(text: str) -> list[Any]:
    return [json.loads(line) for line in text.splitlines()]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_the_guide_under_gunicorn_with_preload(site: Site) -> None:
    form = "application/x-www-form-urlencoded"
    with site.serve("gunicorn --preload --workers 2 -e DJANGO_SETTINGS_MODULE=settings wsgi"):
        assert [site.post("/order", f"address={n}@example.com", form) for n in "ab"] == [202, 202]
    with site.start(site.command("python manage.py")) as pool:
        subjects = (line.strip() for line in pool.stdout if line.startswith("Subject: "))
        assert sorted(next(subjects) for _ in range(3)) == [
            "Subject: Started",
            *["Subject: Your receipt"] * 2,
        ]
        pool.terminate()
        assert pool.wait() == 128 + signal.SIGTERM
    with site.queue("mail") as q:
        assert (len(q), q.stats().delayed_items) == (2, 2)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_every_kind_of_task_runs(site: Site, method: str) -> None:
    site.python("""
        echo.enqueue(1, (2, b"three"), key=None)
        asyncio.run(echo_async.aenqueue("async"))
        echo_wrapped.enqueue("wrapped")
        foreign.using(backend="default", priority=0).enqueue()
        echo.using(run_after=timezone.now() - datetime.timedelta(days=1)).enqueue("overdue")
        echo.using(queue_name="mail").enqueue("in another queue")
    """)
    assert site.work(f"--start-method {method}") == [
        [[1, [2, "three"]], {"key": None}],
        ["async", 1],
        ["wrapped", 1],
        ["foreign"],
        [["overdue"], {}],
    ]
    assert site.stderr == "mpqueue: 5 done, 0 failed attempts, 0 dead letters\n"


@pytest.mark.parametrize("use_tz", [True, False])
def test_a_deferred_task_receives_its_context(site: Site, use_tz: bool) -> None:
    site.configure(f"USE_TZ = {use_tz}; TIME_ZONE = 'Asia/Tokyo'")
    ((result_id,), seen) = site.python("""
        from django.core.management import call_command
        soon = timezone.now() + datetime.timedelta(seconds=0.5)
        show(describe.using(run_after=soon, queue_name="mail").enqueue().id)
        call_command("mpqueue_work", "mail", jobs=1, until_empty=True)
    """)
    assert seen == [result_id, "mail", True]


def test_outcomes_and_signals(site: Site) -> None:
    enqueued = site.python("trace_signals(); misbehave.enqueue('raise', 'crash', 'retry')")
    assert enqueued == [["enqueued", "READY", 0]]
    succeeded = site.work("--backoff none --initializer probe.tasks:trace_signals")
    # The output of unsuccessful attempts goes to stderr.
    failed = [json.loads(line) for line in site.stderr.splitlines() if line.startswith('["')]
    assert failed + succeeded == [
        ["started", "RUNNING", 1],
        ["finished", "FAILED", 1, "KeyError"],
        ["started", "RUNNING", 2],
        ["started", "RUNNING", 3],
        ["finished", "READY", 3],
        ["started", "RUNNING", 3],
        ["finished", "SUCCESSFUL", 3],
    ]


def test_an_item_can_select_only_a_task(site: Site) -> None:
    site.write("probe/dangerous.py", "print('[\"imported\"]')")
    site.python("misbehave.enqueue('reject')")
    names = ["probe.tasks.removed", "probe.tasks.not_a_task", "probe.dangerous.x", "os.abort"]
    valid = {"task": "probe.tasks.echo", "args": [], "kwargs": {}, "id": "1"}
    with site.queue() as q:
        q.put_many([{**valid, "task": name} for name in names])
        q.put_many([[], {}, {**valid, "args": "text"}, valid])
        assert site.work("--backoff none --max-attempts 2", status=9) == [[[], {}]]
        letters = sorted(
            (letter.attempts, letter.last_failure or letter.reason) for letter in q.dead
        )
    assert [attempts for attempts, _ in letters] == [1] * 4 + [2] * 4
    assert all("not a Django task" in reason for _, reason in letters[1:4])
    assert all("is not in the tasks module" in reason for _, reason in letters[4:])


@pytest.mark.extended
@pytest.mark.skipif(sys.version_info < (3, 15), reason="requires Python 3.15")
@pytest.mark.parametrize("alias", ["", "as renamed"])
def test_a_task_can_be_imported_lazily_into_a_tasks_module(site: Site, alias: str) -> None:
    site.write("probe/unused.py", "print('[\"imported\"]')")
    site.write("probe/jobs.py", "from django.tasks import task\n@task\ndef late(): print('[1]')")
    with (site.directory / "shop/tasks.py").open("a") as file:
        file.write(f"lazy import missing\nlazy from probe.jobs import late {alias}\n")
        file.write("lazy from probe.unused import other\n")
    assert site.python("from probe.jobs import late; late.enqueue()") == []
    assert site.work() == [[1]]


@pytest.mark.extended
def test_a_task_is_refused_if_the_worker_would_run_another_function(site: Site) -> None:
    shared = "\ncharge = task(lambda: show('charge'))\nrefund = task(lambda: show('refund'))\n"
    site.write("probe/tasks.py", FILES["probe/tasks.py"] + shared)
    errors = site.python("attempt(charge.enqueue)")
    assert site.work() == []
    assert [error[0] for error in errors] == ["InvalidTask"]


def test_a_refused_task_is_not_enqueued(site: Site) -> None:
    site.configure("TASKS['default'].update(QUEUES=[], OPTIONS={'capacity': 1})")
    errors = site.python("""
        @task
        def misplaced(): pass
        attempt(misplaced.enqueue)
        attempt(lambda: echo.using(priority=1))
        attempt(lambda: echo.enqueue(object()))
        from django.http import QueryDict
        attempt(lambda: echo.enqueue([QueryDict("a=1&a=2")]))
        attempt(lambda: save.enqueue(misspelled=1))
        attempt(lambda: echo.using(queue_name="../outside").enqueue())
        attempt(echo.enqueue().refresh)
        attempt(echo.enqueue)
        show(len(backend.get_queue()))
    """)
    assert [error[0] for error in errors] == [
        *("InvalidTask", "InvalidTask", "TypeError", "ValueError", "TypeError"),
        *("ImproperlyConfigured", "NotImplementedError", "Full", 1),
    ]
    assert "the tasks module of an application" in errors[0][1]
    assert os.listdir(site.directory / "spool") == ["default"]


def test_threads_share_a_handle_until_the_settings_change(site: Site) -> None:
    assert site.python("""
        from concurrent.futures import ThreadPoolExecutor
        from django.conf import settings
        from django.test import override_settings
        with ThreadPoolExecutor(8) as threads:
            handles = list(threads.map(lambda _: backend.get_queue(), range(32)))
        show(len(set(map(id, handles))), len(handles[0].members()))
        other = {**settings.TASKS["default"], "LOCATION": settings.BASE_DIR / "other"}
        with override_settings(TASKS={"default": other}):
            echo.enqueue()
            show(len(backend.get_queue()))
        show(len(backend.get_queue()))
    """) == [[1, 1], [1], [0]]


def test_root_does_not_lock_out_the_owner_of_the_project(site: Site) -> None:
    if os.geteuid() != 0:
        pytest.skip("this needs root")
    os.chown(site.directory, 12345, 12345)
    site.python("echo.enqueue()")
    for name in ("spool", "spool/default"):
        assert (site.directory / name).stat().st_uid == 12345


def test_system_checks(site: Site) -> None:
    site.configure("""
        INSTALLED_APPS.remove("mpqueue.django")
        TASKS["default"].update(LOCATION="spool", OPTIONS={"raw": True, "mode": "rw"}, QUEUE=[])
        TASKS["default"]["QUEUES"].append("a/b")
    """)
    ids, error = site.python("""
        from django.core import checks
        show(*sorted(each.id for each in checks.run_checks() if each.id.startswith("mpqueue")))
        attempt(echo.enqueue)
    """)
    assert ids == [*(f"mpqueue.E00{n}" for n in range(1, 6)), "mpqueue.W001"]
    assert error[0] == "ImproperlyConfigured" and "must be an absolute path" in error[1]


def test_a_mistake_in_the_settings_is_named_and_creates_nothing(site: Site) -> None:
    mistakes = [
        ({"QUEUES": "default"}, "must be a list of names"),
        ({"QUEUES": None}, "must be a list of names"),
        ({"QUEUES": ["default", 1]}, "must be a list of names"),
        ({"OPTIONS": None}, "must be a dict"),
        ({"OPTION": {}}, "unknown key 'OPTION'"),
        ({"OPTIONS": {"capacity": "10"}}, "must be an integer"),
        ({"OPTIONS": {"codec": "jsno"}}, "unknown codec"),
        ({"OPTIONS": {"codec": "bytes"}}, "cannot encode a task"),
        ({"OPTIONS": {"codec": "numpy"}}, "cannot encode a task"),
        ({"OPTIONS": {"codec": "numpy:<f4"}}, "cannot encode a task"),
        ({"OPTIONS": {"codec": None}}, "cannot encode a task"),
        ({"LOCATION": str(site.directory / "spool/missing")}, "create that directory"),
    ]
    errors = site.python(f"""
        from django.conf import settings
        from django.test import override_settings
        for mistake, _ in {mistakes}:
            with override_settings(TASKS=dict(default=settings.TASKS["default"] | mistake)):
                attempt(echo.enqueue)
    """)
    for (_, expected), (kind, message) in zip(mistakes, errors, strict=True):
        assert kind == "ImproperlyConfigured" and expected in message
    assert not (site.directory / "spool").exists()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "status", "message"),
    [
        ("nowhere", 2, "has no queue 'nowhere'"),
        ("--backend immediate", 2, "has no backend 'immediate'"),
        ("--backend missing", 2, "has no backend 'missing'"),
        ("", 4, "consumer"),
    ],
)
def test_exit_codes(site: Site, options: str, status: int, message: str) -> None:
    with site.queue() as q, q.consumer():
        site.work(options, status)
    assert message in site.stderr and "Traceback" not in site.stderr


def test_a_broken_tasks_module_stops_the_pool_before_any_job(site: Site) -> None:
    site.python("echo.enqueue()")
    site.write("probe/tasks.py", "import no_such_module")
    site.work(status=2)
    assert "no_such_module" in site.stderr
    with site.queue() as q, q.consumer() as consumer, consumer.reserve() as item:
        assert item.attempts == 1


@pytest.mark.parametrize(
    "reuse", [{"CONN_MAX_AGE": None}, {"OPTIONS": {"pool": {"min_size": 1}}}], ids=["age", "pool"]
)
def test_workers_use_their_own_working_connections(
    site: Site, server: Server, reuse: dict[str, Any]
) -> None:
    host = server.data.parent
    site.configure(f"""
        DATABASES["default"] = {{
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "{host}", "USER": "tester", "NAME": "postgres", **{reuse},
        }}
    """)
    (supervisor,), (first,), (second,) = site.python("""
        from django.core.management import call_command
        run_sql.call("SELECT pg_backend_pid()")  # A system check can also open a connection.
        run_sql.enqueue("SELECT pg_backend_pid()")
        run_sql.enqueue("SELECT pg_terminate_backend(pg_backend_pid())")
        run_sql.enqueue("SELECT pg_backend_pid()")
        try:
            # Only a forked worker inherits connections.
            options = ["--start-method=fork", "--timeout=20s"]
            call_command("mpqueue_work", *options, jobs=1, until_empty=True, max_attempts=1)
        except SystemExit as exit:
            assert exit.code == 9
    """)
    assert len({supervisor, first, second}) == 3


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["sqlite3", "postgresql"])
def test_a_task_leaves_no_state_for_the_next_one(
    site: Site, request: pytest.FixtureRequest, engine: str
) -> None:
    database = {"ENGINE": f"django.db.backends.{engine}", "CONN_MAX_AGE": None}
    if engine == "postgresql":
        host = request.getfixturevalue("server").data.parent
        database |= {"HOST": str(host), "USER": "tester", "NAME": "postgres"}
    site.configure(f"DATABASES['default'].update({database}); TIME_ZONE = 'UTC'")
    ((dead, saved),) = site.python("""
        from django.core.management import call_command
        connection.cursor().execute("CREATE TABLE saved (number INTEGER)")
        write, read = "INSERT INTO saved VALUES (-1)", "SELECT * FROM saved"
        for begin in ("BEGIN", "atomic", "manual"):
            for number, arguments in enumerate([(write, True), (write, False), (read, False)]):
                leave_open.enqueue(begin, *arguments)
                save.enqueue(number)
        try:
            call_command("mpqueue_work", jobs=1, until_empty=True, max_attempts=1)
        except SystemExit as exit:
            assert exit.code == 9
        with connection.cursor() as cursor:
            cursor.execute(read)
            saved = [number for (number,) in cursor.fetchall()]
            cursor.execute("DROP TABLE saved")
        show([write.encode() in letter.body for letter in backend.get_queue().dead], saved)
    """)
    assert (dead, saved) == ([True] * 6, [0, 1, 2] * 3)


@pytest.mark.extended
def test_callbacks_run_after_a_commit_without_autocommit(site: Site) -> None:
    site.python("commit_manually.enqueue()")
    assert site.work() == [[["follow-up"], {}]]


@pytest.mark.extended
def test_a_worker_does_not_inherit_objects_from_the_supervisor(site: Site) -> None:
    """The supervisor imports the models, and the system checks import the views."""
    site.write("probe/models.py", "import os\nimported_by = os.getpid()\n")
    with (site.directory / "probe/tasks.py").open("a") as file:
        file.write("@task\ndef check():\n    from probe.models import imported_by, os\n")
        file.write("    show(imported_by == os.getpid())\n")
    site.python("check.enqueue()")
    assert site.work() == [[True]]


@pytest.mark.extended
@pytest.mark.parametrize(("how", "attempts"), [("thread", 1), ("getconn", 2)])
def test_a_leaked_pool_connection_does_not_disable_the_worker(
    site: Site, server: Server, how: str, attempts: int
) -> None:
    site.configure(f"""
        DATABASES["default"] = {{
            "ENGINE": "django.db.backends.postgresql", "OPTIONS": {{"pool": {{"min_size": 1}}}},
            "HOST": "{server.data.parent}", "USER": "tester", "NAME": "postgres",
        }}
    """)
    site.python(f"leak.enqueue({how!r}); run_sql.enqueue('SELECT 7')")
    assert site.work(f"--max-attempts {attempts}") == [[7]]


@pytest.mark.extended
def test_a_task_from_newer_code_keeps_its_attempts(site: Site) -> None:
    message = {"task": "probe.tasks.echo", "args": [], "kwargs": {"new": 1}, "id": "1"}
    with site.queue() as q, site.start("python manage.py mpqueue_work -j 1") as pool:
        q.put(message)
        assert pool.stdout.readline()
        for name in ("probe.tasks.added", "probe.tasks.save"):
            q.put(message | {"task": name})
            assert "Retry: " in next(line for line in pool.stderr if name in line)


@pytest.mark.extended
@pytest.mark.parametrize("sealed", [False, True])
def test_a_draining_pool_leaves_a_newer_task_for_the_next_pool(site: Site, sealed: bool) -> None:
    site.write(
        "deploy.py",
        "from django.tasks import default_task_backend\n"
        "def enqueue():\n"
        "    q = default_task_backend.get_queue()\n"
        "    q.put({'task': 'probe.tasks.added', 'args': [], 'kwargs': {}, 'id': '1'})\n"
        f"    if {sealed}: q.seal()\n",
    )
    command = "python manage.py mpqueue_work -j 1 --start-method fork --initializer deploy:enqueue"
    with site.start(command if sealed else f"{command} --until-empty") as pool:
        assert "stay queued" in next(line for line in pool.stderr if "restart the pool" in line)
        assert pool.wait() == 2
    with site.queue() as q, q.consumer() as consumer, consumer.reserve(0) as item:
        assert item.attempts == 1


@pytest.mark.extended
def test_an_annotation_can_use_a_name_that_only_type_checkers_import(site: Site) -> None:
    site.write(
        "shop/tasks.py",
        (site.directory / "shop/tasks.py").read_text() + "from typing import TYPE_CHECKING\n"
        "if TYPE_CHECKING: from collections.abc import Sequence\n"
        "@task\ndef typed(values: Sequence): print(values)\n",
    )
    assert site.python("""
        from django.core.management import call_command
        from shop.tasks import typed
        typed.enqueue([7])
        call_command("mpqueue_work", "--start-method=fork", jobs=1, until_empty=True)
    """) == [[7]]


@pytest.mark.extended
@pytest.mark.parametrize("change", ["replaced", "deleted"])
def test_enqueue_reopens_a_removed_queue(site: Site, change: str) -> None:
    [(error, _)] = site.python(f"""
        import mpqueue, shutil
        echo.enqueue("before")
        if {change == "replaced"}:
            mpqueue.backup("spool/default", "backup")
            os.rename("spool/default", "old")
            os.rename("backup", "spool/default")
        else:
            shutil.rmtree("spool/default")
        attempt(lambda: echo.enqueue("failed"))
        echo.enqueue("after")
    """)
    assert error == "QueueRemoved"
    expected = ["before", "after"] if change == "replaced" else ["after"]
    assert [args[0] for args, _ in site.work()] == expected


@pytest.mark.parametrize("option", ["", "--start-method forkserver"])
def test_workers_take_a_codec_with_keys_from_the_settings(site: Site, option: str) -> None:
    site.configure("""
        from mpqueue.codecs import Aes
        TASKS["default"]["OPTIONS"]["codec"] = Aes("json", keys={1: b"k" * 32})
    """)
    site.python("echo.enqueue('secret')")
    assert site.work(option) == [[["secret"], {}]]


def test_an_item_is_not_acked_inside_an_atomic_block_that_has_written(site: Site) -> None:
    assert site.python("""
        import mpqueue
        from django.db import connection, transaction
        connection.cursor().execute("CREATE TABLE effects (n)")

        def consume(item, sql):
            with transaction.atomic(), item:
                connection.cursor().execute(sql)

        with mpqueue.Queue("plain") as q, q.consumer() as consumer:
            for sql in "SELECT * FROM effects", "INSERT INTO effects VALUES (1)":
                q.put(b"1")
                try:
                    consume(consumer.reserve(), sql)
                except mpqueue.UnsettledItem:
                    pass
                print(len(q))
        """) == [0, 1]


@pytest.mark.extended
def test_an_item_is_not_acked_inside_the_atomic_block_of_a_caller(site: Site) -> None:
    assert site.python("""
        import mpqueue
        from django.db import connection, transaction
        connection.cursor().execute("CREATE TABLE effects (n)")
        insert = lambda: connection.cursor().execute("INSERT INTO effects VALUES (1)")

        def consume(item):
            with item:
                insert()

        with mpqueue.Queue("plain") as q, q.consumer() as consumer:
            q.put_many([b"1", b"2"])
            try:
                transaction.atomic(consume)(consumer.reserve())
            except mpqueue.UnsettledItem:
                print(len(q))
            consume(consumer.reserve())
            print(len(q))
        """) == [2, 1]


def test_an_item_is_acked_if_django_is_used_without_a_database(site: Site) -> None:
    (site.directory / "mail.py").write_text("""
import django.conf, mpqueue
django.conf.settings.configure()
with mpqueue.Queue("plain") as q, q.consumer() as consumer:
    q.put(b"1")
    with consumer.reserve():
        pass
    assert len(q) == 0
""")
    site.run("python mail.py", 0)


@pytest.mark.extended
def test_the_transaction_of_a_test_case_does_not_prevent_an_ack(site: Site) -> None:
    assert site.python("""
        import mpqueue
        from django.db import connection, transaction
        from django.test import TestCase
        connection.cursor().execute("CREATE TABLE effects (n)")
        atomics = TestCase._enter_atomics()
        with mpqueue.Queue("plain") as q, q.consumer() as consumer:
            q.put(b"1")
            with consumer.reserve(), transaction.atomic():
                connection.cursor().execute("INSERT INTO effects VALUES (1)")
            print(len(q))
        TestCase._rollback_atomics(atomics)
        """) == [0]
