"""Output and exit codes of `mpqueue dead`, and how other subcommands treat dead letters."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from mpqueue import codecs
from mpqueue.cli.commands.doctor import examine
from mpqueue.cli.support import exit_codes


@pytest.fixture
def queue_path(spool: Path) -> Path:
    """Create a queue with three dead letters, with reasons "attempts", "rejected", "rejected"."""
    with mpqueue.Queue(spool, max_attempts=1) as q:
        q.put_many([b"one", b"two \xff", b"three"])
        with q.consumer() as c:
            c.reserve().nack(reason="no user")
            for item in c.drain():
                item.dead_letter()
    return spool


def run(*words: object, code: int = 0, **env: str) -> str:
    done = run_cli("dead", *words, env={**env, "PATH": ""}, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def test_list_and_show(queue_path: Path) -> None:
    lines = run("list", queue_path).splitlines()
    assert [line.split()[0] for line in lines] == ["d1", "d2", "d3"]
    assert "'attempts'  'no user'  'one'" in lines[0]
    assert "  item 1  1 attempt  " in lines[0], "the item number must match the one exec prints"
    (one, two, _) = map(json.loads, run("list", queue_path, "--json").splitlines())
    assert (one["reason"], one["attempts"], one["last_failure"]) == ("attempts", 1, "no user")
    assert (two["body_base64"], two["headers"], two["first_failure"]) == ("dHdvIP8=", {}, None)
    assert len(run("list", queue_path, "--reason", "rejected").splitlines()) == 2
    assert json.loads(run("show", queue_path, "d3", "--json"))["body"] == "three"
    assert "no user" in run("show", queue_path, "d1")
    with mpqueue.Queue(queue_path) as q, q.consumer() as c:
        q.put(b"\x1b[2J", headers={"h": "\x1b[2J"})
        c.reserve().dead_letter("\x1b[2J")
    assert "\x1b" not in run("show", queue_path) + run("list", queue_path), "ESC must be escaped"
    run("drop", queue_path, "d4")
    assert run("show", queue_path, "d99", code=exit_codes.EMPTY) == ""
    assert json.loads(run("show", "d3", "--json", MPQUEUE_PATH=str(queue_path)))["seq"] == 3


def test_an_item_number_does_not_select_a_dead_letter(queue_path: Path) -> None:
    done = run_cli("dead", "drop", queue_path, 2)
    assert (done.returncode, b"numbered separately" in done.stderr) == (exit_codes.USAGE, True)
    with mpqueue.Queue(queue_path) as q:
        assert len(q.dead) == 3


def test_unknown_dead_letter_is_reported(queue_path: Path) -> None:
    for action in ("show", "retry", "drop"):
        done = run_cli("dead", action, queue_path, "d99", *(["d3"] if action == "drop" else []))
        assert (done.returncode, b"there is no dead letter d99" in done.stderr) == (1, True)


def test_dead_letters_of_an_encrypted_queue(spool: Path, tmp_path: Path) -> None:
    keys, wrong = tmp_path / "keys", tmp_path / "wrong"
    keys.write_text(f"1 {'ab' * 32}\n")
    wrong.write_text(f"1 {'cd' * 32}\n")
    with mpqueue.Queue(spool, codec=codecs.Aes(codecs.Json(), key_file=keys)) as q:
        q.put({"user": 5})
        with q.consumer() as c:
            c.reserve().dead_letter()
    assert "user" not in run("show", spool)
    assert json.loads(run("show", spool, "--json", "--key-file", keys))["body"] == '{"user":5}'
    assert "user" in run("list", spool, MPQUEUE_KEY_FILE=str(keys))
    run("list", spool, "--key-file", wrong, code=exit_codes.REFUSED)
    run("retry", spool, "--all")  # No key is needed, because retry copies the ciphertext.
    with mpqueue.Queue(spool, codec=codecs.Aes(codecs.Json(), key_file=keys)) as q:
        assert q.get(timeout=0) == {"user": 5}


def test_retry_and_drop(queue_path: Path) -> None:
    for action in ("retry", "drop"):
        run(action, queue_path, code=exit_codes.USAGE)
        run(action, queue_path, "--reason", "unknown", code=exit_codes.EMPTY)
    run("drop", queue_path, "--reason", "rejected", "--older", "1h", code=exit_codes.USAGE)
    run("drop", queue_path, "-n", 1, code=exit_codes.USAGE)
    run("retry", queue_path, "--all", "--older", "1s", code=exit_codes.USAGE)
    assert json.loads(run("retry", queue_path, "d1", "--json")) == {"redriven": 1}
    assert json.loads(run("drop", queue_path, "--keep", 1, "--json")) == {"dropped": 1}
    assert json.loads(run("drop", queue_path, "--older", "1h", "--json", code=1)) == {"dropped": 0}
    with mpqueue.Queue(queue_path) as q:
        assert (len(q), [letter.body for letter in q.dead]) == (1, [b"three"])
        q.set_options(capacity=1)
        run("retry", queue_path, "--all", code=exit_codes.FULL)
        q.seal()
        run("retry", queue_path, "--all", code=exit_codes.SEALED)
        run("drop", queue_path, "--all")
        assert len(q.dead) == 0


@pytest.mark.extended
def test_destroy_requires_confirmation_if_dead_letters_exist(queue_path: Path) -> None:
    """Confirmation is required even when the queue itself is empty."""

    def destroy(*words: str, code: int) -> str:
        done = run_cli("destroy", queue_path, *words, text=True)
        assert done.returncode == code, done.stderr
        return done.stderr

    assert "holds 3 dead letters; pass --yes" in destroy(code=exit_codes.USAGE)
    with mpqueue.Queue(queue_path) as q:
        q.put(b"x")
    assert "holds 1 item and 3 dead letters; pass --yes" in destroy(code=exit_codes.USAGE)
    with mpqueue.Queue(queue_path) as q:
        assert (len(q), len(q.dead)) == (1, 3)
        with q.consumer() as c:
            assert c.take().body == b"x"
        q.dead.drop(list(q.dead)[:2])
    assert "holds 1 dead letter; pass --yes" in destroy(code=exit_codes.USAGE)
    destroy("--yes", code=exit_codes.OK)
    assert not queue_path.exists()
    with mpqueue.Queue(queue_path, max_attempts=1) as q, q.consumer() as c:
        q.put(b"x")
        c.reserve().dead_letter()
        q.dead.purge()
    destroy(code=exit_codes.OK)
    assert not queue_path.exists()


def test_doctor_reports_dead_letters(queue_path: Path) -> None:
    def dead() -> list[tuple[str, str]]:
        return [
            (entry.level, entry.text) for entry in examine(str(queue_path)) if entry.topic == "dead"
        ]

    ((level, text),) = dead()
    assert (level, text[:14]) == ("warning", "3 dead letters")
    run("drop", queue_path, "--all")
    assert dead() == [("ok", "no dead letters")]
    mpqueue.destroy(queue_path)
    mpqueue.Queue(queue_path).close()
    assert dead() == []


def test_exit_codes_for_a_missing_queue_and_for_no_dead_letters(spool: Path) -> None:
    run("list", spool, code=exit_codes.REFUSED)
    mpqueue.Queue(spool).close()
    for words in (["list"], ["show"], ["retry", "--all"], ["drop", "--all"]):
        run(words[0], spool, *words[1:], code=exit_codes.EMPTY)
    assert not (spool / "dead").exists()


@pytest.mark.extended
@pytest.mark.parametrize(
    "line", ["drop --keep 1 --older 1h", "drop --keep 9", "drop --older 1h", "retry --reason x"]
)
def test_a_corrupt_dead_letter_is_reported_once(queue_path: Path, line: str) -> None:
    with min(queue_path.glob("dead/segment-*")).open("r+b") as file:
        file.seek(file.read(1 << 16).index(b"three"))
        file.write(b"T")
    action, *options = line.split()
    done = run_cli("dead", action, queue_path, *options)
    assert (done.returncode, done.stderr.count(b"is corrupt")) == (exit_codes.CORRUPT, 1)


@pytest.mark.extended
@pytest.mark.parametrize("line", ["get", "get -n all", "get --follow", "logd --file {}.log"])
@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.each_value
def test_an_item_without_attempts_left_is_reported(spool: Path, line: str, others: int) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"job"] * (1 + others))
        with q.consumer() as c:
            c.reserve().nack()
        q.set_options(max_attempts=1)
        q.seal()
        done = run_cli(*line.format(spool).split(), spool)
        code = exit_codes.OK if done.stdout else exit_codes.DEAD_LETTERS
        assert (len(q), len(q.dead), done.returncode) == (0, 1, code)
    assert done.stdout == b"job\n" * others * line.startswith("get")
    assert done.stderr.count(b"1 item was dead-lettered") == 1


def test_a_single_get_that_fails_takes_no_item(spool: Path) -> None:
    """`while job=$(mpqueue get spool)` discards the output of a command that fails."""
    with mpqueue.Queue(spool) as q:
        q.put_many([b"corrupt", b"intact"])
    with min(spool.glob("segment-*")).open("r+b") as file:
        file.seek(file.read(1 << 16).index(b"corrupt"))
        file.write(b"C")
    results = [(done.returncode, done.stdout) for done in (run_cli("get", spool) for _ in "12")]
    assert results == [(exit_codes.CORRUPT, b""), (exit_codes.OK, b"intact\n")]


@pytest.mark.parametrize("command", ["put", "import"])
def test_items_cannot_be_added_to_a_dead_letter_queue(queue_path: Path, command: str) -> None:
    exported = run_cli("export", queue_path / "dead").stdout
    done = run_cli(command, queue_path / "dead", stdin=exported)
    assert (done.returncode, b"cannot be added" in done.stderr) == (2, True)
    assert len(run("list", queue_path).splitlines()) == 3


def test_a_queue_named_like_a_label_does_not_select_from_the_default_queue(
    queue_path: Path, tmp_path: Path
) -> None:
    mpqueue.Queue(tmp_path / "d2").close()
    done = run_cli(
        "dead", "drop", "d2", "--all", cwd=tmp_path, env={"MPQUEUE_PATH": str(queue_path)}
    )
    assert done.returncode == 2 and b"./d2" in done.stderr
    assert len(run("list", queue_path).splitlines()) == 3


@pytest.mark.extended
def test_concurrent_retry_names_a_remedy_that_applies(queue_path: Path) -> None:
    script = (
        "import sys, mpqueue.cli, mpqueue._core.dead_letters as dead\n"
        "dead._ROLE_TIMEOUT_S = 0.01\n"
        "sys.exit(mpqueue.cli.main())"
    )
    command = [sys.executable, "-c", script, "dead", "retry", queue_path, "--all"]
    with mpqueue.Queue(queue_path / "dead") as dead, dead.consumer():
        done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == exit_codes.BUSY
    assert "try again" in done.stderr and "--wait" not in done.stderr


@pytest.mark.parametrize(
    "words",
    [
        ("exec", "--", "grep", "-q", "three"),
        ("exec", "--", "sh", "-c", "grep -q three || exit 65"),
        ("work", "-j1", "triage:handle"),
    ],
)
@pytest.mark.extended
def test_a_dead_letter_whose_job_fails_stays_in_place(
    queue_path: Path, tmp_path: Path, words: tuple[str, ...]
) -> None:
    (tmp_path / "triage.py").write_text("def handle(body): assert body == b'three'")
    with mpqueue.Queue(queue_path) as q:
        expected = list(q.dead)[:2]
        for _ in range(2):
            done = run_cli(words[0], q.dead.path, "--until-empty", *words[1:], cwd=tmp_path)
            assert (done.returncode, list(q.dead)) == (9, expected)
        assert q.dead.redrive() == 2


def test_retry_includes_dead_letters_that_were_nacked_with_a_delay(queue_path: Path) -> None:
    with mpqueue.Queue(queue_path / "dead") as dead, dead.consumer() as consumer:
        for item in consumer.drain():
            item.nack(delay=3600)
    run("retry", queue_path, "d2")
    run("retry", queue_path, "--all")
    assert run_cli("get", queue_path, "-n", "all").stdout == b"two \xff\none\nthree\n"


def test_exec_fails_if_the_dead_letter_queue_is_sealed(queue_path: Path) -> None:
    with mpqueue.Queue(queue_path) as q:
        q.dead.queue.seal()
        q.put(b"four")
        done = run_cli("exec", queue_path, "--until-empty", "--", "sh", "-c", "exit 65", text=True)
        assert (done.returncode, len(q)) == (exit_codes.SEALED, 1)
        assert f"{q.dead.path}: the queue is sealed" in done.stderr


def test_destroy_counts_the_items_of_a_nested_dead_letter_queue(queue_path: Path) -> None:
    run("drop", queue_path, "--all")
    with mpqueue.Queue(queue_path / "dead" / "dead") as nested:
        nested.put(b"job")
    assert b"holds 1 dead letter" in run_cli("destroy", queue_path).stderr


@pytest.mark.parametrize("sealed_first", [True, False])
@pytest.mark.extended
def test_exec_exits_if_only_failed_dead_letters_remain_in_a_sealed_queue(
    queue_path: Path, sealed_first: bool
) -> None:
    with mpqueue.Queue(queue_path / "dead") as dead:
        if sealed_first:
            dead.seal()
        command = [sys.executable, "-m", "mpqueue", "exec", dead.path, "--", "sh", "-c", "exit 65"]
        with forked.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            try:
                lines = [process.stderr.readline() for _ in range(3)]
                dead.seal()
                assert (process.wait(), len(dead)) == (9, 3)
            finally:
                process.kill()
    assert all(line.endswith("; it remains a dead letter\n") for line in lines)


def test_a_retention_period_requires_a_unit(queue_path: Path) -> None:
    for done in (
        run_cli("dead", "drop", queue_path, "--older", 30),
        run_cli("set", queue_path, "dead_retain=30"),
    ):
        assert done.returncode == exit_codes.USAGE and "30d" in str(done.stderr)


def test_the_suggested_command_sets_the_retention_period(queue_path: Path) -> None:
    with pytest.warns(RuntimeWarning, match="mpqueue set") as caught:
        mpqueue.Queue(queue_path, dead_retain=60).close()
    command = str(caught[0].message).split("`")[1]
    assert run_cli(*command.split()[1:]).returncode == exit_codes.OK
    with mpqueue.Queue(queue_path) as q:
        assert q.options.dead_retain == 60
