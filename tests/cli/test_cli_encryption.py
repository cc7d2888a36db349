"""The CLI reads and writes an encrypted queue only with the correct key file.

Without the key, it must neither reveal an item nor add a plaintext one. The tests run real
processes and search the queue's files for plaintext.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from mpqueue import codecs

pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")

Run = Callable[..., "subprocess.CompletedProcess[bytes]"]
KEY, OTHER = bytes(range(32)), bytes(range(32, 64))


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "queue")


@pytest.fixture
def run(tmp_path: Path) -> Run:
    def run(
        *args: str, stdin: bytes = b"", code: int = 0, **environment: str
    ) -> subprocess.CompletedProcess[bytes]:
        done = run_cli(*args, stdin=stdin, cwd=tmp_path, env=environment)
        assert done.returncode == code, (args, done.stdout, done.stderr)
        return done

    return run


def bodies(path: str) -> list[bytes]:
    with mpqueue.inspect(path) as view:
        return [record.body for record in view.items()]


@pytest.fixture
def keys(tmp_path: Path) -> str:
    file = tmp_path / "keys"
    file.write_text(f"1 {KEY.hex()}\n")
    return str(file)


def _assert_not_on_disk(path: str, *secrets: bytes) -> None:
    for file in Path(path).rglob("*"):
        data = file.read_bytes() if file.is_file() else b""
        assert not [secret for secret in secrets if secret in data], file


def test_items_round_trip_and_are_encrypted_on_disk(run: Run, path: str, keys: str) -> None:
    run("put", path, "--key-file", keys, stdin=b"first secret\nsecond secret\n")
    run("put", path, "--header", "k=v", stdin=b"third secret\n", MPQUEUE_KEY_FILE=keys)
    _assert_not_on_disk(path, b"secret")
    with mpqueue.inspect(path) as view:
        assert view.options["codec"] == "bytes+aes"
    assert b"first secret" in run("peek", path, "--key-file", keys).stdout
    shown = run("peek", path, "--key-file", keys, "--json").stdout.splitlines()
    assert [json.loads(line)["body"] for line in shown][1:] == ["second secret", "third secret"]
    exported = run("export", path, "--key-file", keys).stdout
    assert json.loads(exported.splitlines()[2])["headers"] == {"k": "v"}
    assert run("get", path, "--key-file", keys).stdout == b"first secret\n"
    get = ("get", path, "-n", "all", "--key-file", keys)
    for form in (["--jsonl"], ["--frame", "u32"]):  # `import` reads these formats.
        assert run(*get, *form, code=2).stdout == b""
    rest = run(*get, "--jsonl", "--allow-plaintext").stdout
    run("put", path, "--jsonl", "--key-file", keys, stdin=rest)
    with mpqueue.Queue(path, codec=codecs.Aes(key_file=keys)) as queue, queue.consumer() as c:
        items = [(item.value, item.headers) for item in c.drain(ack="on_read")]
    assert items == [(b"second secret", {}), (b"third secret", {"k": "v"})]


def test_missing_or_wrong_key_prevents_reads_and_writes(
    run: Run, path: str, keys: str, tmp_path: Path
) -> None:
    run("put", path, "--key-file", keys, stdin=b"a secret\n")
    for subcommand in ("put", "get", "export"):
        done = run(subcommand, path, stdin=b"plain\n", code=7)
        assert b"--key-file" in done.stderr
        assert done.stdout == b""
    run("logd", path, "--file", "log", "--until-empty", code=7)
    (tmp_path / "rows.db").touch()
    run("relay", path, "--sqlite", "rows.db", "--until-empty", code=7)
    assert len(bodies(path)) == 1
    done = run("peek", path)
    assert b"secret" not in done.stdout
    assert b"pass --key-file to decrypt them" in done.stderr
    run("verify", path, "--deep")
    run("stats", path)
    with open(keys, "w") as file:
        file.write(f"1 {OTHER.hex()}\n")
    for subcommand in ("put", "get", "peek", "export"):
        done = run(subcommand, path, "--key-file", keys, stdin=b"plain\n", code=7)
        assert b"does not match the queue's key 1" in done.stderr
        assert OTHER.hex().encode() not in done.stderr
    assert len(bodies(path)) == 1


def test_dead_letters_are_not_imported_as_plaintext_or_ciphertext(
    run: Run, path: str, keys: str
) -> None:
    with mpqueue.Queue(path, codec=codecs.Aes(key_file=keys)) as queue, queue.consumer() as c:
        queue.put(b"secret")
        next(iter(c)).dead_letter()
    for key, problem in ((["--key-file", keys], b"as plaintext"), ([], b"is ciphertext")):
        shown = run("dead", "show", path, "--json", *key).stdout
        assert problem in run("import", "other", stdin=shown, code=2).stderr


def test_the_messages_of_import_are_not_treated_as_decrypted_items(
    path: str, keys: str, tmp_path: Path
) -> None:
    log = str(tmp_path / "log")
    script = '"$0" -Pm mpqueue import "$1" --key-file "$2" 2>&1 | "$0" -Pm mpqueue put "$3"'
    command = ["sh", "-c", script, sys.executable, path, keys, log]
    subprocess.run(command, input=b'{"body": "secret"}\n', check=True)
    assert bodies(log)[-1].endswith(b"1 item was put")


def test_key_file_is_rejected_for_an_unencrypted_queue(run: Run, path: str, keys: str) -> None:
    run("put", path, stdin=b"plain\n")
    done = run("put", path, "--key-file", keys, stdin=b"secret\n", code=7)
    assert b"is not encrypted" in done.stderr
    assert run("get", path).stdout == b"plain\n"
    _assert_not_on_disk(path, b"secret")


@pytest.mark.parametrize("subcommand", ["init", "put"])
def test_inner_codec_is_kept_and_an_invalid_key_file_creates_no_queue(
    run: Run, path: str, keys: str, tmp_path: Path, subcommand: str
) -> None:
    (tmp_path / "empty").write_text("")
    run(subcommand, path, "--key-file", "empty", code=2)
    run(subcommand, path, "--key-file", "none", code=74)
    assert not os.path.exists(path)
    run(subcommand, path, "--key-file", keys, stdin=b'{"a": 1}\n', MPQUEUE_CODEC="json")
    with mpqueue.Queue(path, codec=codecs.Aes("json", key_file=keys)) as queue:
        assert (queue.get() if subcommand == "put" else {"a": 1}) == {"a": 1}


@pytest.fixture
def broken(path: str, keys: str) -> str:
    """Create a queue of five items in which items 2 and 3 cannot be decrypted."""
    with mpqueue.Queue(path, codec=codecs.Aes(key_file=keys), segment_size=1 << 20) as queue:
        queue.put(b"1")
        with mpqueue.Queue(path, raw=True) as raw:
            raw.put_many([b"planted", b"x" * 100])
        queue.put_many([b"4", b"5"])
    return path


def test_get_stops_at_an_undecryptable_item_and_leaves_it_queued(
    run: Run, broken: str, keys: str
) -> None:
    for taken in (b"1\n", b""):
        done = run("get", broken, "--key-file", keys, "-n", "all", code=8)
        assert done.stdout == taken
        assert b":2 cannot be decoded" in done.stderr
        assert b"--undecodable" in done.stderr
    assert len(bodies(broken)) == 4


def test_get_continues_past_undecodable_items_with_keep_or_skip(
    run: Run, broken: str, keys: str
) -> None:
    args = ("get", broken, "--key-file", keys, "-n", "all", "--undecodable")
    done = run(*args, "keep", code=8)
    assert done.stdout == b"1\n4\n5\n"
    assert b":2 cannot" in done.stderr
    assert b":3 cannot" in done.stderr
    assert b"ack()" not in done.stderr  # Advice about the Python API does not apply.
    assert bodies(broken) == [b"planted", b"x" * 100]
    assert run(*args, "keep", code=8).stdout == b""
    assert run(*args, "skip", code=8).stdout == b""
    assert run(*args, "skip", code=1).stderr == b""
    with mpqueue.Queue(broken, raw=True) as queue:
        stats = queue.stats()
        assert (stats.lost_items, stats.items_acked) == (0, 5)


def test_a_single_get_continues_past_items_that_it_keeps(run: Run, broken: str, keys: str) -> None:
    args = ("get", broken, "--key-file", keys, "--undecodable", "keep")
    assert [run(*args).stdout for _ in range(3)] == [b"1\n", b"4\n", b"5\n"]
    assert run(*args, code=8).stdout == b""
    assert bodies(broken) == [b"planted", b"x" * 100]


def test_a_counted_get_leaves_an_undecryptable_item_to_the_next_get(
    run: Run, broken: str, keys: str
) -> None:
    args = ("get", broken, "--key-file", keys, "-n", "5")
    assert run(*args).stdout == b"1\n"
    assert run(*args, code=8).stdout == b""
    assert len(bodies(broken)) == 4


def test_skipping_never_drops_the_next_item(run: Run, broken: str, keys: str) -> None:
    run("set", broken, "max_attempts=1")
    done = run("get", broken, "--key-file", keys, "-n", "3", "--undecodable", "skip")
    assert done.stdout == b"1\n4\n5\n"


def test_get_can_dead_letter_undecodable_items(run: Run, broken: str, keys: str) -> None:
    args = ("get", broken, "--key-file", keys, "-n", "all", "--undecodable", "dead")
    assert run(*args, code=8).stdout == b"1\n4\n5\n"
    with mpqueue.Queue(broken, raw=True) as queue:
        assert [letter.body for letter in queue.dead] == [b"planted", b"x" * 100]
        assert {letter.reason for letter in queue.dead} == {"cannot be decoded"}
        assert {letter.attempts for letter in queue.dead} == {1}
        assert len(queue) == 0


def test_peek_and_export_report_undecryptable_items_and_continue(
    run: Run, broken: str, keys: str
) -> None:
    for args in (("peek", broken, "--json"), ("export", broken)):
        done = run(*args, "--key-file", keys, code=8)
        shown = [json.loads(line)["body"] for line in done.stdout.splitlines()]
        assert shown == ["1", "4", "5"]
        assert done.stderr.count(b"cannot be decrypted") == 2


def test_an_empty_key_variable_does_not_disable_encryption(run: Run, path: str) -> None:
    run("put", path, stdin=b"secret\n", code=2, MPQUEUE_KEY_FILE="")
    assert not Path(path).exists()


@pytest.mark.extended
def test_dead_letters_outside_their_queue(run: Run, path: str, keys: str, tmp_path: Path) -> None:
    with mpqueue.Queue(path, codec=codecs.Aes(key_file=keys)) as q, q.consumer() as consumer:
        q.put(b"secret")
        consumer.reserve().dead_letter("failed")
    assert not run("backup", path, "whole").stderr
    assert f"back up {path} instead" in run("backup", f"{path}/dead/", "copy").stderr.decode()
    Path(path, "dead").rename(tmp_path / "moved")
    for name in "copy", "moved":
        error = run("export", name, "--key-file", keys, code=8).stderr
        assert b"QUEUE/dead" in error and b"modified" not in error
    with mpqueue.Queue(tmp_path / "moved", codec=codecs.Aes(key_file=keys)) as moved:
        with pytest.raises(mpqueue.CodecError, match="QUEUE/dead") as caught:
            moved.get()
        caught.value.item.release()
    (tmp_path / "copy").rename(f"{path}/dead")
    assert b"secret" in run("export", f"{path}/dead", "--key-file", keys).stdout
    work = run("work", f"{path}/dead", "builtins:len", "--until-empty", "--key-file", keys, code=2)
    assert b"cannot be consumed directly" in work.stderr


def test_put_file_refuses_decrypted_output(run: Run, path: str, keys: str) -> None:
    run("put", path, "--key-file", keys, stdin=b"secret\n")
    export = f"{forked.MPQUEUE} export {path} --key-file {keys}"
    put = f"{forked.MPQUEUE} put --file /dev/stdin"
    assert forked.shell(f"{export} | {put} {path}-plain").returncode == 2
    assert bodies(f"{path}-plain") == []
    assert forked.shell(f"{export} | {put} {path}-encrypted --key-file {keys}").returncode == 0
    assert forked.shell(f"{export} --allow-plaintext | {put} {path}-plain").returncode == 0


@pytest.mark.extended
def test_a_listing_that_is_read_in_another_format_does_not_stall(path: str, keys: str) -> None:
    with mpqueue.Queue(path, codec=codecs.Aes(key_file=keys)) as queue:
        queue.put(b"secret")
    pipe = f"{forked.MPQUEUE} peek {path} --key-file {keys} | {forked.MPQUEUE}"
    assert forked.shell(f"{pipe} put {path} --null --key-file {keys}").returncode == 0
    assert len(bodies(path)) == 2
    assert forked.shell(f"{pipe} put {path}-plain --null").returncode == 2
    assert bodies(f"{path}-plain") == []
    assert forked.shell(f"{pipe} import {path}-new --frame u32").returncode == 2


@pytest.fixture
def key_path(tmp_path: Path) -> str:
    (file := tmp_path / "queue.keys").touch(0o600)
    file.write_text(f"1 {KEY.hex()}\n")
    return str(file)


@pytest.mark.extended
@pytest.mark.parametrize("inner", ["bytes", "bytes+zstd", "msgpack"])
def test_logd_decodes_the_items_that_it_decrypts(
    run: Run, path: str, key_path: str, tmp_path: Path, inner: str
) -> None:
    with mpqueue.Queue(path, codec=codecs.Aes(inner, key_file=key_path)) as queue:
        queue.put(b"text" * 100)
    run("logd", path, "--raw", "--file", "log", "--until-empty", "--key-file", key_path)
    assert (tmp_path / "log").read_bytes() == b"text" * 100 + b"\n"


def test_get_ends_at_a_seal_although_it_keeps_an_item(run: Run, path: str, key_path: str) -> None:
    run("put", path, "--key-file", key_path, stdin=b"valid\n")
    with mpqueue.Queue(path, raw=True) as queue:
        queue.put(b"invalid")
        queue.seal()
        done = run("get", path, "--follow", "--undecodable", "keep", "--key-file", key_path, code=8)
        assert (done.stdout, len(queue)) == (b"valid\n", 1)


@pytest.mark.parametrize(
    ("source", "code"),
    [("<(cat {})", 0), ("/dev/fd/9 9<{}", 0), ("<(cat {}) --start-method spawn", 2)],
)
@pytest.mark.extended
def test_work_reads_keys_from_a_descriptor(
    run: Run, path: str, key_path: str, source: str, code: int
) -> None:
    run("put", path, "--key-file", key_path, stdin=b"a\nb\n")
    script = (
        f"{sys.executable} -P -m mpqueue work {path} builtins:print -j 1 --until-empty "
        f"--max-tasks-per-worker 1 --key-file {source.format(key_path)}"
    )
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (code, "" if code else "b'a'\nb'b'\n")
    assert ("omit --start-method" in done.stderr) == bool(code)


@pytest.mark.parametrize("binary", [b"\x80\n", b"\n\0"])
def test_logd_writes_only_the_text_of_a_custom_codec(
    run: Run, path: str, key_path: str, tmp_path: Path, binary: bytes
) -> None:
    (inner := codecs.Bytes()).name = "custom"
    with mpqueue.Queue(path, codec=codecs.Aes(inner, key_file=key_path)) as queue:
        queue.put_many([binary, b"text"])
        run("logd", path, "--raw", "--file", "log", "--until-empty", "--key-file", key_path, code=8)
        assert list(map(queue.dead.value, queue.dead)) == [binary]
    assert (tmp_path / "log").read_bytes() == b"text\n"
