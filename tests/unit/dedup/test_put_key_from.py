"""`mpqueue put --key-from` and `--key` deduplicate within one run and across runs."""

import fcntl
import json
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from mpqueue._core import semaphore
from mpqueue.cli.support import pipe_format

ROOT = Path(__file__).resolve().parents[3]


def run(
    *arguments: object, stdin: str = "", exit_code: int = 0
) -> subprocess.CompletedProcess[str]:
    done = run_cli(*arguments, stdin=stdin.encode(), text=True)
    assert done.returncode == exit_code, done.stderr
    return done


@pytest.fixture
def keyed(spool: Path) -> Path:
    run("init", spool, "--key-window", 100, "--durability", "none")
    return spool


def test_key_from_a_line_prefix(keyed: Path) -> None:
    lines = "1:one\n2:two\n1:one, changed\n"
    first = run("put", keyed, "--key-from", ":", "--print-seq", stdin=lines).stdout.split()
    again = run("put", keyed, "--key-from", ":", "--print-seq", stdin=lines).stdout.split()
    assert first == again == [first[0], first[1], first[0]]
    run("put", keyed, "--key-from", r"\t", stdin="2\ttwo\n3\tthree\n")
    assert run("get", keyed, "-n", "all").stdout == "1:one\n2:two\n3\tthree\n"
    done = run("put", keyed, "--key-from", ":", stdin="4:four\nnone\n", exit_code=2)
    assert "line 2 has no ':'" in done.stderr
    done = run("put", keyed, "--key-from", ":", stdin="4:four\n5:five\n4:four\nnone\n", exit_code=2)
    assert "1 item was put before stopping" in done.stderr, "duplicates must not be counted"
    assert run("get", keyed, "-n", "all").stdout == "4:four\n5:five\n"


@pytest.mark.extended
def test_purged_items_can_be_put_again_but_acked_items_cannot(keyed: Path) -> None:
    assert run("put", keyed, "--key-from", ":", stdin="1:a\n2:b\n").stderr == ""
    assert run("get", keyed).stdout == "1:a\n"
    run("purge", keyed, "--yes")
    done = run("put", keyed, "--key-from", ":", stdin="1:a\n2:b\n3:c\n")
    assert "1 item was skipped" in done.stderr
    assert run("get", keyed, "-n", "all").stdout == "2:b\n3:c\n"


@pytest.mark.extended
@pytest.mark.parametrize("command", ["put", "import"])
def test_a_json_field_that_would_be_discarded_is_refused(keyed: Path, command: str) -> None:
    lines = '{"body": "one"}\n{"body": "two", "to": "ann"}\n'
    done = run(command, keyed, "--jsonl", stdin=lines, exit_code=2)
    assert "line 2 has the field 'to'" in done.stderr
    assert run("get", keyed, "-n", "all").stdout == "one\n"


def test_key_from_a_json_field(keyed: Path) -> None:
    lines = [
        {"body": "one", "order": 17},
        {"body": "two", "order": "17"},
        {"body": "three", "order": "18", "headers": {"k": "v"}},
        {"body": "three", "order": "18"},
    ]
    text = "".join(json.dumps(line) + "\n" for line in lines)
    for _ in range(2):
        run("put", keyed, "--jsonl", "--key-from", "order", stdin=text)
    nested = '{"body": "three", "headers": {"k": "v"}}\n'
    run("put", keyed, "--jsonl", "--key-from", "headers.k", stdin=nested)
    assert run("get", keyed, "-n", "all").stdout == "one\nthree\nthree\n"
    for line in ({"body": ""}, {"body": "", "order": True}, {"body": "", "order": ""}):
        run("put", keyed, "--jsonl", "--key-from", "order", stdin=json.dumps(line), exit_code=2)


def test_explicit_key_for_a_file(keyed: Path, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("content")
    for _ in range(2):
        run("put", keyed, "--file", file, "--key", "file")
    assert run("get", keyed, "-n", "all", "--null").stdout == "content\0"


def test_interrupted_copy_can_be_repeated_without_duplicates(keyed: Path, tmp_path: Path) -> None:
    old = tmp_path / "old"
    with mpqueue.Queue(old, durability="none") as queue:
        queue.put_many([b"one", b"two", b"one"])
    exported = run("export", old, "--jsonl").stdout
    run("put", keyed, "--jsonl", "--key-from", "id", stdin=exported.splitlines()[0])
    run("put", keyed, "--jsonl", "--key-from", "id", stdin=exported)
    assert run("get", keyed, "-n", "all").stdout == "one\ntwo\none\n"
    mpqueue.destroy(old)


def test_invalid_key_options_are_rejected(keyed: Path, tmp_path: Path) -> None:
    for wrong in (
        ["--key", "k"],
        ["--key-from", ""],
        ["--frame", "u32", "--key-from", "k"],
        ["--file", "f", "--key-from", "k"],
        ["--file", "f", "--key", "k" * 1025],
    ):
        run("put", keyed, *wrong, exit_code=2)
    plain = tmp_path / "plain"
    with mpqueue.Queue(plain) as queue:
        semaphore_name = queue._semaphore_name
    done = run("put", plain, "--key-from", ":", stdin="1:one\n", exit_code=7)
    assert "key_window" in done.stderr
    semaphore.unlink(semaphore_name)


@pytest.mark.parametrize("options", ["--jsonl --key-from key", "--lines --key-from :"])
@pytest.mark.extended
def test_an_item_is_not_dropped_as_a_duplicate_of_itself(keyed: Path, options: str) -> None:
    with mpqueue.Queue(keyed) as queue:
        queue.put(b"1:one", key="1")
        if "--jsonl" in options:  # The lines identify their queue, even after a filter or a file.
            exported = run("export", keyed).stdout
            error = run("put", keyed, *options.split(), stdin=exported, exit_code=2).stderr
            run("put", keyed, "--jsonl", "--key-from", "id", stdin=exported)
        else:
            cli = forked.MPQUEUE
            script = f"{cli} get {keyed} | {cli} put {keyed} {options}"
            done = forked.shell(script, capture_output=True, text=True)
            assert (done.returncode, len(queue)) == (2, 1)
            error = done.stderr
        assert "duplicate of itself" in error


@pytest.mark.extended
@pytest.mark.parametrize(
    ("form", "field", "edit"),
    [("--lines", ":", True), ("--lines", ":", False), ("--jsonl", "key", True)],
)
def test_a_dead_letter_can_be_piped_back(keyed: Path, form: str, field: str, edit: bool) -> None:
    with mpqueue.Queue(keyed) as queue, queue.consumer() as consumer:
        queue.put(b"1:typo", key="1")
        consumer.reserve().dead_letter("failed")
        cli, sed = forked.MPQUEUE, "| sed s/typo/fixed/" if edit else ""
        script = (
            f"{cli} get {keyed}/dead {form} {sed} | {cli} put {keyed} {form} --key-from {field}"
        )
        forked.shell(script, check=True)
        assert (len(queue), len(queue.dead)) == (1, 0)
        with consumer.reserve() as item:
            assert item.body.endswith(b"fixed" if edit else b"typo")


def test_a_job_that_puts_its_own_key_is_told_how_to_retry(keyed: Path) -> None:
    with mpqueue.Queue(keyed) as q, q.consumer() as consumer:
        q.put(b"k:1", key="k")
        (item := consumer.reserve()).release()
        job = {"MPQUEUE_EXEC_ITEMS": f"{q.uuid} {item.seq}"}
    done = run_cli("put", keyed, "--key-from", ":", "--delay", "1h", stdin=b"k:1\n", env=job)
    assert done.returncode == 2
    assert b"exit with status 75" in done.stderr
    assert b"nack" not in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("form", ["-- {} | {}", "--batch 3 -- sh -c '{} | {}'"])
@pytest.mark.parametrize(
    ("command", "kept"),
    [("cat", 1), ("tr 123 231", 0)],  # With tr, the third job repeats the key of an acked item.
)
def test_a_job_cannot_be_lost_as_a_duplicate_of_itself(
    keyed: Path, form: str, command: str, kept: int
) -> None:
    # An imported item keeps the ID that it had in the other queue.
    with mpqueue.Queue(other := keyed.with_name("other"), key_window=10) as q:
        q.put_many([b"unrelated", b"1:x"], keys=["0", "1"])
        with q.consumer() as consumer:
            consumer.reserve().ack()
    run("import", keyed, stdin=run("export", other).stdout)
    job = form.format(command, f"{forked.MPQUEUE} put {keyed} --key-from : --delay 1ms")
    script = f"{forked.MPQUEUE} exec {keyed} --until-empty --max-attempts 1 {job}"
    errors = forked.shell(script, stderr=subprocess.PIPE).stderr
    assert (b"exit with status 75" in errors) == bool(kept)
    with mpqueue.Queue(keyed) as q:
        assert len(q) + len(q.dead) == kept


@pytest.mark.extended
@pytest.mark.parametrize(
    "command", ["exec {} -j4 --until-empty -- tr 0-9 1-90", "work {} jobs:run -j1 --until-empty"]
)
def test_a_job_may_put_the_key_of_another_job_whose_output_is_unread(
    keyed: Path, command: str
) -> None:
    run("put", keyed, "--key-from", ":", stdin="".join(f"{n}:x\n" for n in range(10)))
    keyed.with_name("jobs.py").write_text("def run(line): print(f'{(int(line[:1]) + 1) % 10}:x')")
    job = command.format(keyed)
    put = f"put {keyed} --key-from : --delay 1ms"
    forked.shell(f"{forked.MPQUEUE} {job} | {forked.MPQUEUE} {put}", check=True, cwd=keyed.parent)
    with mpqueue.Queue(keyed) as q:
        assert len(q) == 0


@pytest.mark.extended
def test_a_job_that_duplicates_itself_is_noticed_among_others(keyed: Path) -> None:
    with mpqueue.Queue(keyed) as q:
        q.put(b"finished", key="0")
        with q.consumer() as consumer:
            consumer.reserve().ack()
        q.put_many([b"0:x"] * 20 + [b"own:x"], keys=[*map(str, range(1, 21)), "own"])
        job, put = f"exec {keyed} -j 8 --until-empty -- cat", f"put {keyed} --key-from : --delay 1h"
        forked.shell(f"{forked.MPQUEUE} {job} | {forked.MPQUEUE} {put}")
    assert b"own:x" in [item.body for item in mpqueue.inspect(keyed).items()]


@pytest.mark.extended
@pytest.mark.parametrize("reader", ["put {} --jsonl --key-from key", "import {}"])
def test_a_job_whose_copy_is_refused_becomes_a_dead_letter(keyed: Path, reader: str) -> None:
    line = json.dumps({"body": "retry", "key": "own", "due_at": time.time() + 3600})
    with mpqueue.Queue(keyed) as q:
        q.put(line.encode(), key="own")
        job = f"exec {keyed} --until-empty --max-attempts 1 -- cat"
        script = f"{forked.MPQUEUE} {job} | {forked.MPQUEUE} {reader.format(keyed)}"
        errors = forked.shell(script, stderr=subprocess.PIPE, text=True).stderr
        assert (len(q), len(q.dead)) == (0, 1)
    assert "exit with status 75" in errors


@pytest.mark.extended
def test_refused_copies_are_not_reported_as_skipped(keyed: Path) -> None:
    with mpqueue.Queue(keyed) as q:
        job = {"MPQUEUE_EXEC_ITEMS": f"{q.uuid} {q.put(b'1:x', key='1')}"}
    done = run_cli("put", keyed, "--key-from=:", "--delay=1h", stdin=b"1:x\n2:x\n", env=job)
    assert done.returncode == 2
    assert b"skipped" not in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_subprocess_of_a_handler_cannot_duplicate_its_job(keyed: Path, method: str) -> None:
    put = [sys.executable, "-m", "mpqueue", "put", str(keyed), "--key-from=:", "--delay=1h"]
    keyed.with_name("jobs.py").write_text(
        f"import subprocess\ndef run(line): subprocess.run({put}, input=line, check=True)"
    )
    with mpqueue.Queue(keyed) as q:
        _, own = q.put_many([b"own:x", b"own:x"], keys=["other", "own"])
        job = f"work {keyed} jobs:run -j1 --until-empty --max-attempts 1 --start-method {method}"
        forked.shell(f"{forked.MPQUEUE} {job}", cwd=keyed.parent)
        assert len(q) == 0
        assert [letter.id.rpartition(":")[2] for letter in q.dead] == [str(own)]


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["", "resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))"])
def test_a_helper_process_knows_each_job_of_its_worker(keyed: Path, limit: str) -> None:
    keyed.with_name("jobs.py").write_text(f"""
import multiprocessing, resource
from mpqueue._core import retries
def job_seqs(): return retries.running_job().split()[1:]
def start():
    global helper
    helper = multiprocessing.get_context("fork").Pool(1)
    {limit}
def run(seq): assert helper.apply(job_seqs) == [seq.decode()]
""")
    with mpqueue.Queue(keyed) as q:
        q.put_many([b"1", b"2"], keys=["a", "b"])
        job = f"work {keyed} jobs:run --initializer jobs:start -j1 --until-empty --max-attempts 1"
        forked.shell(f"{forked.MPQUEUE} {job}", cwd=keyed.parent)
        assert (len(q), len(q.dead)) == (0, 0)


@pytest.mark.extended
def test_a_finished_job_does_not_cause_the_refusal_of_another_writer(keyed: Path) -> None:
    command = [sys.executable, "-m", "mpqueue", "exec", str(keyed), "--", "echo", "other:x"]
    with mpqueue.Queue(keyed) as q, forked.Popen(command, stdout=subprocess.PIPE) as consumer:
        try:
            seq = q.put(b"own:x", key="own")
            pipe = consumer.stdout.fileno()
            select.select([pipe], [], [])
            assert pipe_format.carries_job(pipe, q.uuid, seq)
            assert consumer.stdout.readline() == b"other:x\n"
            q.join()
            assert not pipe_format.carries_job(pipe, q.uuid, seq)
        finally:
            consumer.terminate()


@pytest.mark.extended
def test_a_delayed_put_does_not_lock_its_input_file(keyed: Path, tmp_path: Path) -> None:
    (source := tmp_path / "input").write_text("1:x\n2:x\n")
    run("set", keyed, "capacity=1")
    command = [sys.executable, "-m", "mpqueue", "put", str(keyed), "--key-from=:", "--delay=1ms"]
    with (
        source.open("r+") as file,
        mpqueue.Queue(keyed) as q,
        q.consumer() as consumer,
        forked.Popen(command, stdin=file),
        consumer.reserve(),  # Until this item is acked, `put` waits to store the second one.
    ):
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_the_fields_next_to_a_nested_key_are_not_discarded(keyed: Path) -> None:
    put = "put", keyed, "--jsonl", "--key-from", "meta.id"
    run(*put, stdin='{"body": "x", "meta": {"id": 1}}\n')
    done = run(*put, stdin='{"body": "x", "meta": {"id": 2, "amount": 5}}\n', exit_code=2)
    assert "'meta.amount'" in done.stderr


def test_no_queue_is_created_that_would_reject_the_keys(tmp_path: Path) -> None:
    done = run("put", tmp_path / "new", "--key-from", ":", stdin="1:one\n", exit_code=2)
    assert "--key-window" in done.stderr
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("word", ["id", "t", "1"])  # The shell turns an unquoted \t into t.
def test_a_name_or_number_is_not_a_delimiter(keyed: Path, word: str) -> None:
    lines = '{"type": "a", "id": 10}\n{"type": "a", "id": 11}\n'
    done = run("put", keyed, "--key-from", word, stdin=lines, exit_code=2)
    assert "not a delimiter" in done.stderr
