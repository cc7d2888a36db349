"""The outcome of a handler settles its own item, and no other."""

import gc
import multiprocessing
import os
import random
import re
import signal
import subprocess
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import forked
import mpqueue
import pool_jobs
from instruments import exhaustive
from mpqueue._pool import deliveries
from mpqueue._pool.scheduler import Scheduler
from mpqueue._util import linux
from mpqueue.codecs import Aes
from pool_rig import Rig
from pool_rig import rig as rig

CRASHES = ("segfault", "kill", "_exit", "orphan", "break")
FAILURES = ("fail", "exit", *CRASHES)


@pytest.mark.parametrize("start_method", ["fork", *exhaustive("spawn", "forkserver")])
def test_only_the_failing_jobs_are_charged(rig: Rig, start_method: Any, seed: int) -> None:
    actions = ["ok"] * 400 + [*FAILURES, "reject", "retry", "pool"]
    random.Random(seed).shuffle(actions)
    rig.put(*actions)
    summary = rig.run(max_attempts=2, backoff=(0, 0.01), start_method=start_method)
    runs = dict.fromkeys(FAILURES, (1, 2)) | {"retry": (1, 1)}
    assert rig.attempts() == {i: list(runs.get(each, [1])) for i, each in enumerate(actions)}
    dead = {actions[i]: letter.attempts for i, letter in rig.dead().items()}
    assert dead == dict.fromkeys(FAILURES, 2) | {"reject": 1}
    assert summary == mpqueue.Summary(done=402, failed=14, dead_lettered=8)
    assert (len(rig.q), summary.exit_code) == (0, 9)


@pytest.mark.extended
def test_retry_and_reject_work_inside_an_exception_group(rig: Rig) -> None:
    rig.put("retry in group", "reject in group", "mixed group")
    rig.run(max_attempts=2)
    assert rig.attempts() == {0: [1, 1], 1: [1], 2: [1, 2]}
    assert set(rig.dead()) == {1, 2}


def test_dead_letters_explain_the_failure(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    rig.put("fail", "segfault", "reject")
    with mpqueue.Queue(rig.q.path, raw=True) as raw:
        raw.put(b"{not json")
    summary = rig.run(max_attempts=1)
    letters = sorted(rig.q.dead, key=lambda letter: letter.id)
    assert [letter.reason for letter in letters[:2]] == ["attempts"] * 2
    reasons = [letter.last_failure or letter.reason for letter in letters]
    assert reasons[0].startswith("ValueError: bad 0\n  in fail at ")
    assert reasons[1:3] == ["the worker process died (killed by SIGSEGV)", "not wanted"]
    assert reasons[3].startswith("cannot be decoded as 'json': JSONDecodeError")
    assert 'raise ValueError(f"bad {name}")' in caplog.text
    assert (summary.undecodable, summary.exit_code) == (1, 8)


def test_a_failed_job_is_delayed_by_default(rig: Rig) -> None:
    rig.put("fail")
    start = time.monotonic()
    rig.run(max_attempts=3)
    assert time.monotonic() - start >= 1
    assert rig.attempts() == {0: [1, 2, 3]}


def test_the_limits_of_the_queue_apply(rig: Rig) -> None:
    rig.q.set_options(max_attempts=3, backoff=(0.001,))
    rig.put("fail")
    assert rig.run() == mpqueue.Summary(failed=3, dead_lettered=1)
    assert (rig.attempts(), rig.dead()[0].attempts) == ({0: [1, 2, 3]}, 3)


@pytest.mark.extended
def test_retries_use_the_jitter_of_the_queue(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    rig.q.set_options(max_attempts=2, backoff=(0.1,), backoff_jitter=1)
    rig.put(*["fail"] * 20)
    rig.run()
    assert len(set(re.findall("retrying in .*", caplog.text))) > 1


def test_prefetched_jobs_do_not_wait_for_a_slow_one(rig: Rig) -> None:
    rig.put(*["ok"] * 100, "block", *["ok"] * 100)
    with ThreadPoolExecutor() as executor:
        finished = executor.submit(rig.run)
        with rig.blocked():
            while len(rig.q) > 1:
                time.sleep(0.005)
        assert finished.result().done == 201
    assert rig.attempts() == {i: [1] for i in range(201)}


def test_a_running_job_outlasts_any_lease(rig: Rig) -> None:
    rig.q.set_options(lease_timeout=0.001, max_attempts=1)
    rig.put("block")
    process = rig.start("-j", 2, "--until-empty")
    with rig.blocked():
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.05)
        process.send_signal(signal.SIGCONT)
    assert (process.wait(), rig.attempts(), rig.q.stats().leases_expired) == (0, {0: [1]}, 0)


def test_a_timeout_is_a_failed_attempt(rig: Rig) -> None:
    rig.put("block")
    assert rig.run(max_attempts=1, timeout=0.1) == mpqueue.Summary(failed=1, dead_lettered=1)
    assert rig.dead()[0].last_failure == "took longer than 100.0 ms"


def test_a_timeout_kills_a_job_inside_a_batch_and_its_subprocesses(rig: Rig) -> None:
    rig.put(*["ok"] * 100)
    rig.put("block", argument=True)
    rig.start("-j", 1, "--timeout", "200ms", "--max-attempts", 1000, "--backoff", "none")
    assert rig.blocked().recv(1) == b""


@pytest.mark.exhaustive
def test_a_worker_that_never_started_its_job_does_not_charge_it(rig: Rig) -> None:
    rig.put("ok")
    process = rig.start("-j", 1, "--max-attempts", 1)
    while len(rig.q):
        time.sleep(0.005)
    worker = rig.runs()[0]["pid"]
    os.kill(worker, signal.SIGSTOP)
    while Path(f"/proc/{worker}/stat").read_text().rpartition(")")[2].split()[0] != "T":
        time.sleep(0.005)
    rig.put("ok")
    while not rig.q.stats().reserved_items:
        time.sleep(0.005)
    os.kill(worker, signal.SIGKILL)
    rig.q.seal()
    assert (process.wait(), rig.attempts()) == (0, {0: [1, 1]})


@pytest.mark.extended
def test_a_worker_that_is_killed_while_starting_is_replaced(rig: Rig) -> None:
    rig.put("ok")
    initializer, marker = pool_jobs.killed_once_initializer, rig.directory / "killed"
    assert rig.run(processes=1, initializer=initializer, initargs=[marker]).done == 1


@pytest.mark.extended
def test_workers_that_do_not_quit_are_killed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mpqueue._pool.scheduler.QUIT_SECONDS", 0.01)
    rig.put("thread", "thread")
    summary = rig.run(processes=1, max_tasks_per_worker=1, grace=0.01)
    assert summary.done == 2
    assert summary.unclean_exits >= 2  # The time limit can also be too short for an idle worker.
    assert not any(Path(f"/proc/{run['pid']}").exists() for run in rig.runs())


@pytest.mark.exhaustive
def test_replacing_workers_leaks_no_descriptors(rig: Rig) -> None:
    counts = []
    for _ in range(2):  # The first run opens the dead-letter queue.
        rig.put("ok", "_exit", "ok")
        rig.run(max_attempts=1, max_tasks_per_worker=1, start_method="fork")
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))
    assert counts[1] <= counts[0]


def test_the_handler_can_inspect_its_job(rig: Rig) -> None:
    rig.q.put([str(rig.directory), "0", "ok"], headers={"tenant": "a"})
    with rig.q.consumer() as consumer:
        item = consumer.peek()
    rig.run(pool_jobs.handle, initializer=pool_jobs.initialize, initargs=["word"])
    (run,) = rig.runs()
    assert (run["id"], run["enqueued_at"]) == (item.id, item.enqueued_at)
    assert (run["headers"], run["initialized"]) == ({"tenant": "a"}, ["word"])
    with pytest.raises(RuntimeError, match="no job is running"):
        mpqueue.current_job()


@pytest.mark.parametrize("handler", ["handle_async", "omit_await"])
def test_async_functions_share_one_event_loop(rig: Rig, handler: str) -> None:
    rig.put("ok", "fail", "ok")
    summary = rig.run(
        f"pool_jobs:{handler}", initializer="pool_jobs:initialize_async", max_attempts=1
    )
    assert (summary.done, list(rig.dead())) == (2, [1])


def test_workers_are_replaced_after_max_tasks(rig: Rig) -> None:
    rig.put(*["ok"] * 20)
    assert rig.run(processes=1, max_tasks_per_worker=7).done == 20
    pids = [run["pid"] for run in rig.runs()]
    assert [pids.count(pid) for pid in dict.fromkeys(pids)] == [7, 7, 6]


def test_encrypted_items_reach_spawned_workers(rig: Rig, tmp_path: Path) -> None:
    pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text(f"1 {bytes(range(32)).hex()}\n")
    with mpqueue.Queue(tmp_path / "secret", codec=Aes("json", key_file=keys)) as rig.q:
        rig.put("ok")
        process = rig.start("-j", 1, "--start-method", "spawn", "--key-file", keys, "--until-empty")
        assert (process.wait(), rig.attempts()) == (0, {0: [1]})


@pytest.mark.extended
def test_a_returned_generator_is_a_failure(rig: Rig) -> None:
    rig.put("ok")
    rig.run(lambda value: pool_jobs.generator(value), max_attempts=1, start_method="fork")
    assert "never run" in rig.dead()[0].reason


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"handler": "absent:handle"}, "No module named 'absent'"),
        ({"handler": "pool_jobs:absent"}, "no attribute 'absent'"),
        ({"handler": "pool_jobs"}, "MODULE:FUNCTION"),
        ({"handler": "pool_jobs:generator"}, "generator function"),
        ({"handler": "pool_jobs:only_starts_a_thread"}, "without waiting for the result"),
        ({"handler": "pool_jobs:Uploader.instance.handle"}, "without waiting for the result"),
        ({"handler": "pool_jobs:two_arguments"}, "only argument"),
        ({"handler": lambda value: None, "start_method": "spawn"}, "top level of a module"),
        ({"initializer": "pool_jobs:broken_initializer"}, "RuntimeError: no database"),
        ({"initializer": "pool_jobs:crashing_initializer"}, "exit status 7"),
    ],
)
def test_a_failed_start_charges_no_item(rig: Rig, options: dict[str, Any], message: str) -> None:
    rig.put("ok")
    with pytest.raises(mpqueue.WorkerStartError, match=message):
        rig.run(**options)
    assert (rig.runs(), rig.charged()) == ([], {0: 0})


@pytest.mark.extended
def test_a_worker_that_dies_before_reading_large_initargs_does_not_block_the_pool(rig: Rig) -> None:
    """A spawned worker cannot find a function that was defined with `python -c`."""
    script = """if True:
        import sys, mpqueue
        def initialize(table): pass
        options = {"initializer": initialize, "initargs": [bytes(1 << 21)]}
        mpqueue.WorkerPool(mpqueue.Queue(sys.argv[1]), print, processes=1, **options).run()
    """
    process = rig.start_python("-c", script, rig.q.path)
    assert "WorkerStartError: a worker process died" in process.stderr.read()


@pytest.mark.extended
@pytest.mark.parametrize("start_method", ["spawn", "forkserver"])
def test_initargs_can_contain_multiprocessing_objects(rig: Rig, start_method: str) -> None:
    rig.put("ok")
    results = multiprocessing.get_context(start_method).SimpleQueue()
    options = {"initializer": type(results).put, "initargs": (results, "started")}
    assert rig.run(processes=1, start_method=start_method, **options).done == 1
    assert results.get() == "started"
    results.close()


@pytest.mark.parametrize(
    "options",
    [{"processes": 0}, {"timeout": 0}, {"grace": -1}, {"backoff": 5}, {"backoff": ["1s"]}],
)
def test_invalid_arguments_are_named(rig: Rig, options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(options))):
        rig.run(**options)


@pytest.mark.parametrize("libc", [{}, {"memfd_create": lambda *_: -1}], ids=["missing", "failing"])
def test_an_anonymous_file_falls_back_to_dev_shm(
    monkeypatch: pytest.MonkeyPatch, libc: dict[str, Any]
) -> None:
    monkeypatch.delattr("os.memfd_create", raising=False)
    monkeypatch.setattr(linux, "_libc", lambda: SimpleNamespace(**libc))
    with open(descriptor := linux.anonymous_file("test"), "wb", buffering=0) as file:
        file.write(b"data")
        assert os.pread(descriptor, 9, 0) == b"data"
        found = os.fstat(descriptor)
        assert (found.st_dev, found.st_nlink) == (os.stat("/dev/shm").st_dev, 0)
        assert not os.get_inheritable(descriptor)


@pytest.mark.extended
def test_the_pool_works_without_memfd_create(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("os.memfd_create", raising=False)
    rig.put("ok")
    rig.run()
    assert rig.attempts() == {0: [1]}


@pytest.mark.extended
@pytest.mark.parametrize("how", ["thread", "async"])
def test_a_put_warns_if_its_job_might_continue(rig: Rig, how: str) -> None:
    rig.q.set_options(capacity=1)
    rig.put("put", argument=how)
    assert rig.run(max_attempts=1) == mpqueue.Summary(done=2)


def test_one_put_raises_if_every_job_waits_for_space(rig: Rig) -> None:
    rig.q.set_options(capacity=2)
    rig.put("put", "put")
    assert rig.run(max_attempts=1) == mpqueue.Summary(done=2, failed=1, dead_lettered=1)
    (letter,) = rig.q.dead
    assert "every running job of its worker pool is waiting" in letter.last_failure


@pytest.mark.extended
def test_a_put_waits_for_a_slow_job(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    check, checks = Scheduler.must_refuse_put, []

    def count(*arguments: Any) -> bool:
        refused = check(*arguments)
        checks.append(rig.attempts())
        if sum(0 in started for started in checks) == 2:
            rig.blocked().close()
        return refused

    monkeypatch.setattr(Scheduler, "must_refuse_put", count)
    rig.q.set_options(capacity=2)
    rig.put("block", "put")
    assert rig.run(max_attempts=1) == mpqueue.Summary(done=3)


@pytest.mark.extended
def test_retries_of_dead_lettering_do_not_starve_the_supervisor(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.put("ok")
    with rig.q.consumer() as consumer:
        consumer.reserve().dead_letter("bad")
    (dead := rig.q.dead.queue).set_options(capacity=1)
    rig.put("reject")
    collect, failures = Scheduler.collect, []  # The number of failures in each step of the loop.

    def reject_later(self: Any, item: Any, reason: str, error: Exception) -> None:
        failures[-1] += 1
        if sum(failures) == 10:
            dead.set_options(capacity=None)
        self._rejected[item.id] = reason
        item._unreserve()  # With thousands of rejected items, one of them is always due.

    monkeypatch.setattr("mpqueue._pool.deliveries.Deliveries._reject_later", reject_later)
    monkeypatch.setattr(Scheduler, "collect", lambda self: failures.append(0) or collect(self))
    assert rig.run().dead_lettered == 1
    assert max(failures) <= 2


@pytest.mark.extended
def test_retries_of_dead_lettering_are_limited_in_rate(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.put("ok")
    with rig.q.consumer() as consumer:
        consumer.reserve().dead_letter("bad")
    rig.q.dead.queue.set_options(capacity=1)
    rig.put("reject")
    reject_later = deliveries.Deliveries._reject_later

    def stop_afterward(self: Any, item: Any, reason: str, error: Exception) -> None:
        reject_later(self, item, reason, error)
        self._stop(None)

    monkeypatch.setattr(deliveries.Deliveries, "_reject_later", stop_afterward)
    monkeypatch.setattr(deliveries, "_REJECTS_PER_S", 1 / 3600)
    monkeypatch.setattr(deliveries, "_REJECT_DELAY_MAX_S", 3600)
    rig.run()
    with rig.q.consumer() as consumer:
        assert consumer.next_delay() > 60


@pytest.mark.extended
@pytest.mark.parametrize("crash", [False, True])
def test_the_supervisor_reaps_the_orphans_that_it_inherits(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, crash: bool
) -> None:
    monkeypatch.setattr("mpqueue._pool.supervisor._REAP_INTERVAL_S", 0)
    orphan = rig.directory / "orphan"

    def handle(value: object) -> None:
        if not orphan.exists():
            command = ["sh", "-c", "sleep 3600 >/dev/null & echo $!"]
            orphan.write_bytes(subprocess.check_output(command))
            if crash:
                os._exit(1)
            os.kill(int(orphan.read_text()), signal.SIGKILL)
        if linux.process(int(orphan.read_text())):
            raise mpqueue.Retry(delay=0.01)

    rig.put("job")
    with forked._adopting_orphans(), subprocess.Popen(["false"]) as unrelated:
        assert rig.run(handle, processes=1, start_method="fork").done == 1
    assert unrelated.returncode == 1


def test_the_traceback_includes_a_module_whose_name_starts_with_asyncio(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    module: dict[str, Any] = {"__name__": "asyncio_jobs"}
    exec(compile("async def handle(value): 1 / 0", "asyncio_jobs.py", "exec"), module)
    rig.put("job")
    rig.run(module["handle"], processes=1, start_method="fork", max_attempts=1)
    assert re.findall(r'File "(.*)"', caplog.text) == ["asyncio_jobs.py"]


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


class ResponseError(Exception):
    def __getattr__(self, name: str) -> None:
        return None


@pytest.mark.extended
@pytest.mark.parametrize("kind", [FrozenError, ResponseError])
def test_an_unusual_exception_does_not_kill_the_worker(rig: Rig, kind: type[Exception]) -> None:
    def handle(value: object) -> None:
        raise kind(503)

    rig.put("job")
    rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert rig.dead()[0].last_failure.startswith(f"{kind.__name__}: 503")


def test_futures_in_dict_keys_and_views_must_succeed(rig: Rig) -> None:
    def handle(value: list[str]) -> object:
        future = ThreadPoolExecutor().submit(divmod, 1, 0)
        return {
            "dict": {future: "url"},
            "deque": deque([future]),
            "keys": {future: "url"}.keys(),
            "values": {"url": future}.values(),
            "report": {KeyError(): {"url": KeyError()}.values()},
        }[value[2]]

    rig.put("dict", "deque", "keys", "values", "report")
    rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert sorted(rig.dead()) == [0, 1, 2, 3]


def test_a_retry_subclass_with_its_own_constructor_uses_no_attempt(
    rig: Rig, tmp_path: Path
) -> None:
    @dataclass
    class Throttled(mpqueue.Retry):
        status: int

    def handle(value: object) -> None:
        if not (ran := tmp_path / "ran").exists():
            ran.touch()
            raise Throttled(429)

    rig.put("job")
    assert rig.run(handle, processes=1, start_method="fork", max_attempts=1).done == 1
