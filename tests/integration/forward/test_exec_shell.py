"""The shell of an `exec:` sink must not hide a failure or print the command."""

import fcntl
import functools
import os
import shlex
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue._util import linux
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue.cli import main
from mpqueue.forward import SinkRefused, Source, open_sink
from mpqueue.forward.shell.checks import find_problem

__all__ = ["forward_once"]  # a fixture

HIDDEN = "can exit with status 0 although"
GREP_HINT = "PROGRAM | { ! grep ERROR; }"


@pytest.fixture
def q(open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> mpqueue.Queue:
    """Provide a queue with one item, and a script `reject` that prints an error and fails."""
    monkeypatch.chdir(tmp_path)
    Path("reject").write_text("cat >/dev/null; echo ERROR; exit 1")
    queue = open_queue()
    queue.put(b"item")
    return queue


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("! sh reject | grep -q ERROR", GREP_HINT),
        ("cd . && ! sh reject 'a;b' \\\n 2>&1 | grep -q ERROR", GREP_HINT),
        ("! (sh reject | grep -q ERROR)", GREP_HINT),
        ("if sh reject | grep -q ERROR; then echo failed; exit 1; fi", GREP_HINT),
        ("if sh reject |\n grep -q ERROR\nthen\n false\nfi", GREP_HINT),
        ("sh reject | grep -q ERROR && exit 65; true", GREP_HINT),
        ("sh reject | grep -q ERROR && { echo failed; exit 1; } || true", GREP_HINT),
        ("if sh reject | grep -q ERROR; then date >&2; exit 1; fi", GREP_HINT),
        ("if sh reject | grep -q ERROR; then exit 65; else exit 0; fi; exit 1", GREP_HINT),
        ('b=$(cat); ! echo "$b" | sh reject | grep -q ERROR', GREP_HINT),
        ("if r=$(sh reject | grep ERROR); then exit 1; fi", GREP_HINT),
        ("if sh reject | grep -q ERROR; then exit 1; fi; date", GREP_HINT),
        ('sh reject | grep -q ERROR; [ "$?" != 0 ]', "status=$?"),
        ('! r="$(sh reject | grep ERROR)"', GREP_HINT),
        ("sh reject | grep -q ERROR && bad=1; [ -z $bad ]", GREP_HINT),
        ("sh reject | grep -q ERROR || exit 0; exit 1", GREP_HINT),
        ("(set +o pipefail); ! sh reject | grep -q ERROR", GREP_HINT),
        ('test -z "$(sh reject | grep -q ERROR && echo bad)"', GREP_HINT),
        ("set +o pipefail; ! sh reject | grep -q ERROR", "Remove 'set +o pipefail'"),
        ("cd .; cd .; set +o pipefail; sh reject | cat", "Remove 'set +o pipefail'"),
        ("sh reject && echo sent; date", "set +e"),
        ("set -e; while read l; do sh reject && echo sent; done", "set +e"),
        ("while read l; do sh reject; date; done >out 2>&1 && sync out", "set +e"),
        ("{ sh reject; date; } || exit 1", "set +e"),
        ("tee >(sh reject) | cat >out", "set +e"),
        ("set +o pipefail; { sh reject; echo $? >status; } | cat; exit $(cat status)", "set +e"),
        ('PASSWORD="my secret test x" sh reject || echo failed', "one of its programs"),
        ("cat | sh reject &", "background"),
        ("sh reject --wait -f - &", "background"),
        ("cat >batch; sh reject <batch &", "background"),
        ("while read line; do sh reject & done; wait", "background"),
        ("https://me:secret@host/path", "is a URL"),
        ("cat >batch; sh reject https://host/?a=1&token=secret <batch", "quote the URL"),
        ('"curl -u me:secret https://host"', "remove the quotes"),
        ("cat | 'send --password secret'", "remove the quotes"),
        ('"send https://me:secret@$HOST" now', "remove the quotes"),
    ],
)
def test_an_unsafe_command_is_refused(
    q: mpqueue.Queue, forward_once: ForwardOnce, command: str, cause: str
) -> None:
    text = forward_once(f"exec:{command}", code=7)
    assert (cause in text, "secret" in text, len(q)) == (True, False, 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    "command",
    [
        "cat | cat >out && sync out || exit 1",
        "set -e; cat | cat >out; sync out",
        'cat | while IFS= read -r line; do echo "$line"; done >out',
        "cat | awk '{ if (1) print }' >out",
        "cat >out && ! grep -E 'ERROR|FATAL' out",
        "cat | cat >out  # Wrong: (! cat | grep ERROR)",
        "set -euo pipefail; if ! cat | cat >out; then exit 1; fi",
        "tee out | { ! grep -q ERROR; }",
        "cd . && cat >out || exit $?; date",
        "cd . &&\n cat >out\n",
        "if cd . && cat >out; then date; else exit 1; fi",
        "cat >out; grep -q ERROR out && exit 65; date",
        "set +e; set -o pipefail; cat | cat >out; status=$?; false; exit $status",
        "cat >out || exit; setsid -f true",
        "sleep 1000 & trap 'kill $!' EXIT; cat >out",
        "cat >out 2>&1 && true $((1 & 2)) ${URL:-a&b}",
        'cat >out && true "$(echo "a&b")"',
        "cat >out && true <<END\na&b\nEND",
        "cat >out && true 'https://host/?a=1&b=2' https://host/?a=1\\&b=2",
        "cat >out || exit; true https://host/?a=1&pid=$!; wait $pid",
        "'./my script'",
        '"$PWD/my script"',
        "cat >out && ! grep ERROR out >|errors",
    ],
)
def test_a_similar_safe_command_is_run(
    q: mpqueue.Queue, forward_once: ForwardOnce, command: str
) -> None:
    Path("my script").write_text("cat >out")
    Path("my script").chmod(0o700)
    forward_once(f"exec:{command}")
    assert "item" in Path("out").read_text()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("cat >batch; sh reject <batch &>/dev/null", "exit status 1"),
        ("set -o pipefail; sh reject | { ! grep ERROR; }", "exit status 1"),
        ("cat | TOKEN=secret sh -c 'kill -KILL $$'", "SIGKILL"),
        ("cat | while read l; do sh -c 'kill -KILL $$' secret || exit; done", "SIGKILL"),
        ("( (sh -c 'kill -KILL $$' secret); exit) | cat", "SIGKILL"),
        ("sh -c 'kill -ALRM $$' secret | cat", "SIGALRM"),
        ("cat | sh -c 'kill -PROF $$' secret", "SIGPROF"),
        ("cat | sh -c 'kill -40 $$' secret", "exit status 168"),
        ("cat >batch; sh reject <batch; rm batch", "exit status 1"),
        ("mkdir .; cat >out", "SEND && { STEP || true; }"),
        ("r=$(cat | sh reject; date)", "exit status 1"),
        ("cat >out; yes | grep -q y", "stops reading"),
        ("sh -ec 'cat >/dev/null; exit 3' | { ! grep ERROR; }", "exit status 3"),
        ('r="$(sh reject | cat)" && echo "$r" | grep -q .', "exit status 1"),
        ("sh reject echo | grep ERROR", "exit status 1"),
    ],
)
def test_a_failure_is_reported_with_its_cause_and_without_the_command(
    q: mpqueue.Queue, forward_once: ForwardOnce, command: str, cause: str
) -> None:
    text = forward_once(f"exec:{command}", "--retry-timeout=0s", code=74)
    assert (cause in text, "secret" in text, len(q)) == (True, False, 1)


@pytest.mark.parametrize("prefix", ["", "cat | "])
def test_a_loop_fails_if_any_iteration_fails(
    q: mpqueue.Queue, forward_once: ForwardOnce, prefix: str
) -> None:
    q.put(b"last")
    loop = 'while read -r line; do expr "$line" : ".*last"; done'
    forward_once(f"exec:{prefix}{loop}", "--retry-timeout=0s", code=74)
    assert len(q) == 2


def test_a_pipeline_is_refused_if_no_shell_has_pipefail(
    q: mpqueue.Queue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    shells = [("/bin/sh", "-o", "unsupported"), ("/no/such/bash", "-o", "pipefail")]
    monkeypatch.setattr("mpqueue.forward.exec._PIPEFAIL_SHELLS", shells)
    assert "install Bash" in forward_once("exec:cat | cat >out", code=7)
    assert (len(q), Path("out").exists()) == (1, False)
    assert "1 sent" in forward_once("exec:cat >out || exit 1")


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("send && curl -w %{http_code} URL; date", HIDDEN),
        ("while read l; do send && n=$((n+1)); done", HIDDEN),
        ("{ send && date; }; date", HIDDEN),
        ("cat <<END\nit's\nEND\nsend && date; date", HIDDEN),
        ("case $(date) in a) ;; *) send && date;; esac; date", HIDDEN),
        ("send >log; ! grep ERROR log; rm log", "! A; B"),
        ("{\nsend\necho ${HOME}\n} && date", HIDDEN),
        ("f() { send; date; }; f || exit 1", HIDDEN),
        ("if (send; date); then date; else exit 1; fi", HIDDEN),
        ("send || echo failed >&2", HIDDEN),
        ("send || { echo failed; exit; }", HIDDEN),
        ("if send; then echo sent; else echo failed; fi", HIDDEN),
        ("for i in 1 2 3; do send && break; sleep 1; done", HIDDEN),
        ("while read l; do send || continue; done", HIDDEN),
        ("jq -c . | while read l; do send || exit 0; done", HIDDEN),
        ("send || { echo failed; exit 0; }", HIDDEN),
        ("while read l; do if ! send; then continue; fi; done", HIDDEN),
        ("if send; then rm batch; else exit 0; fi", HIDDEN),
        ("jq -c . | while read l; do if send; then touch sent; fi; done", HIDDEN),
        ("if send; then exit 0; fi", HIDDEN),
        ("for i in 1 2 3; do if send; then break; fi; done", HIDDEN),
        ("status=0; send || status=$?; date", HIDDEN),
        ("gzip | until send; do sleep 1; done", "empty input"),
        ("until send; do sleep 1; done", "empty input"),
        ('[ -z "$(send | grep ERROR)" ] || exit 1', "use its output"),
        ("while read l; do send & done; wait $!", "background"),
        ("trap 'kill 0' INT; while read l; do send & done; wait", "background"),
        ("send & jobs -p; wait", "background"),
        ("send & echo $! >pid; kubectl wait $POD", "background"),
        ("f() { send & }; A=1 f", "background"),
        ("jq -c . | while read l; do send || break; done", HIDDEN),
        ("jq -c . | while read l; do if ! send; then echo failed; fi; done", HIDDEN),
        ("gzip | send || { rm -f x; exit $?; }", HIDDEN),
        ("gzip | send || if [ $? = 22 ]; then exit 65; fi", HIDDEN),
        ("send a & send b & wait $!", "background"),
        ('send -d "$(jq -s .)"', "use its output"),
        ("for line in $(jq -c .); do send; done", "'jq' has failed"),
        ("send <(gzip) | cat", HIDDEN),
        ("xargs -n1 sh -c 'send; date'", "nested"),
        ("flock lock -c 'send; date'", "nested"),
        ("for i in 1 2; do if send; then break; else sleep 1; fi; done", HIDDEN),
        ("n=0; while [ $n -lt 3 ]; do send && break; n=$((n+1)); done", HIDDEN),
        ("n=0; until send <batch || [ $n -ge 3 ]; do n=$((n+1)); done", HIDDEN),
        ("send || sleep 1", HIDDEN),
        ("send items && echo sent; send heartbeat", HIDDEN),
        ("send items || send alert", HIDDEN),
        ('out=$(send) || echo "$out" >>errors', HIDDEN),
        ("grep ERROR >>out || echo failed", HIDDEN),
        ("while read l; do if send; then rc=0; else rc=1; fi; done; exit $rc", HIDDEN),
        ("n=3; while [ $n -gt 0 ]; do send && break; n=$((n-1)); done", HIDDEN),
        ("send a & a=$!; send b & b=$!; wait $a $b", "ignores a failure of process A"),
        ("rc=0; jq -c . | while read l; do send || rc=1; done; exit $rc", HIDDEN),
        ("send || mail admin", HIDDEN),
        ("case $(send) in 5*) exit 1;; esac", "use its output"),
        ('if [ "$(send)" = 500 ]; then exit 1; fi', "use its output"),
        ("cat <<END\n$(send)\nEND", "use its output"),
        ('flock lock bash -ec "gzip | send"', "nested"),
        ("trap 'rm -f x; exit $?' EXIT; send", "in a trap"),
        ('trap "exit $?" EXIT; send', "in a trap"),
        ("trap 'rm -f x; exit' ERR; gzip | send", "in a trap"),
        ("trap 'exec rm -f x' EXIT; send", "in a trap"),
        ("trap stop TERM; stop() { exit 0; }; send", "in a trap"),
        ("stop() { exit $1; }; send || stop 0", HIDDEN),
        ("(set +e; date); send || echo failed", HIDDEN),
        ('send & all="$all $!"; send & all="$all $!"; wait $all', "failure of process A"),
        ('a | b & all+=($!); c & all+=($!); wait "${all[@]}"', "failure of process A"),
        ("trap 'set +e; kill $a $b' INT; send & a=$!; send & b=$!; wait $a $b", "process A"),
        ("set +e; send https://host/?a=1&b=2", "background"),
        ("set -e; until send; do sleep 1; done", "empty input"),
        ("eval 'send && date; date'", "inside 'eval'"),
        ('A=1 command eval "$SEND"', "inside 'eval'"),
        ("sh -ec 'while read l; do eval $SEND; done'", "inside 'eval'"),
    ],
)
def test_a_failure_that_errexit_would_miss_is_refused(command: str, cause: str) -> None:
    with pytest.raises(SinkRefused, match=cause):
        open_sink(f"exec:{command}").open(Source("uuid", "name", "host", None))


@pytest.mark.parametrize(
    "command",
    [
        "send; exit $?",
        "if send; then date; else exit $?; fi",
        "cat >batch; set +e; send; status=$?; rm batch; exit $status",
        "cd . || { echo failed; exit 1; } && send",
        "while read l; do send || exit; done && date",
        "(cd . && send); date",
        "send && # A comment.\ndate\n# Another comment.",
        'cd . && send -H "json; date=$(date)"',
        "case $(send || echo 000) in 2*) date && date;; *) exit 1;; esac",
        'set +e; send "$line" || echo "$line" >>unsent',
        "send\r",
        'body="$(jq -s .)"; send -d "$body" -H "$(date | tr -d :)" $((1 + (2 | 3)))',
        'while read l; do [ -n "$l" ] || continue; send; done',
        "status=0; send || status=$?; date; exit $status",
        "xargs -n1 sh -ec 'send; date'",
        "stop() { kill $pid; }; trap stop EXIT; ssh -N host & pid=$!; send",
        "trap 'kill -9 \"$!\"' EXIT; ssh -N host & send",
        "send $(TZ=UTC /bin/date +%s)-$(openssl rand -hex 4) $(printf %s $LOGIN | base64)",
        "xargs -n1 sh -c 'export A=1; echo $0 | send'",
        'while :; do read l || break; [ "$l" ] && [ "$l" != x ] || continue; send; done',
        'while read l; do if wanted "$l"; then echo "$l"; else true; fi; done | send',
        "if [ -d . ]; then gzip | send; fi",
        "cat >batch; [ -s batch ] || exit 0; send",
        "send >log; if grep -q ERROR log; then exit 1; fi",
        "if send; then exit 0; fi; exit 1",
        "send <batch || send <batch",
        "set +e; cat >batch || exit; send primary <batch || send standby <batch",
        "n=0; while read l; do send || n=$((n+1)); done; if [ $n -gt 0 ]; then exit 1; fi",
        "mountpoint -q /mnt || mount /mnt; send",
        "rc=0; while read l; do send || rc=1; done; [ $rc -eq 0 ]",
        '[ "$(send)" = 200 ]',
        "cat >batch; for i in 1 2 3; do send <batch && exit 0; sleep 1; done; exit 1",
        "die() { echo failed; exit 1; }; while read l; do send || die; done && date",
        "while :; do if send <batch; then break; fi; sleep 1; done",
        "gzip | send || { echo failed; exit 1; }",
        'send || exit "$?"',
        "trap 'rm -f x; exit' EXIT INT; exec 3>x; send",
        'date; trap "s=\\$?; rm -f x; exit \\$s" EXIT; send',
        'stop() { local s=$?; set +e; rm x; exit "$s"; }; trap stop EXIT; send',
        "stop() { rm -f x; exit $1; }; trap 'stop $?' EXIT; send",
        'die() { local s="$1"; exit $s; }; send || die 1',
        "ssh x & a=$!; ssh y & b=$!; send; kill $a $b; wait $a $b || true",
        'send & all="$all $!"; send & all="$all $!"; for p in $all; do wait $p; done',
        "set +e; (send || touch bad) & a=$!; date & b=$!; wait $a $b; [ ! -e bad ]",
        "set +e; for i in 1 2; do (send || touch bad) & done; wait; [ ! -e bad ]",
        'set +e; eval "$SETUP" && send',
        "yq eval . | send",
    ],
)
def test_a_command_that_works_with_errexit_is_accepted(command: str) -> None:
    open_sink(f"exec:{command}").open(Source("uuid", "name", "host", None))


def status_in_bash(command: str, directory: Path, *, send: int, step: int) -> int:
    """Return the exit status of `command`, given those of the programs `send` and `step`."""
    # `send` reads its input, or the previous program of a pipeline could be killed by SIGPIPE.
    for name, script in ("send", f"cat >/dev/null; exit {send}"), ("step", f"exit {step}"):
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o700)
    shell = ["bash", "-e", "-o", "pipefail", "-O", "inherit_errexit", "-c", command]
    env = {"PATH": f"{directory}:{os.environ['PATH']}"}
    return subprocess.run(shell, input=b"item\n", cwd=directory, env=env, check=False).returncode


@pytest.mark.parametrize(
    "command",
    [
        "send && touch last-ok || true",
        "send && step || :",
        "send && step || { echo failed; true; }",
        "send | step || true",
        "send | grep ERROR || true",
        "{ send; step; } || true",
        "(send && step) || true; step",
        "f() { send && step; }; f || true; step",
        "step; sh -ec 'send && step' || true",
        'step; step "$(send)" || true',
        "cat >batch; [ -s batch ] && send <batch || true",
        "cat >batch; cat batch | send || true",
        "if send && step; then date; else true; fi; step",
        "if ! send | step; then :; fi; step",
        "send || true",
        "send || { step; true; }",
        "send || true; step || true",
        "cat >batch; send <batch || { step || true; }",
        "cat >batch; if send <batch; then date; else step || true; fi",
        "cat >batch; send <batch || if step; then date; else true; fi",
        "cd .; send || true; date >last-ok",
        "cat >batch; send <batch || true",
        "cat >batch; if send <batch; then date; else true; fi",
        "cat | { send || true; }",
        "sh -ec 'send || true'",
        "send & wait $! || true",
        "while read l; do send || true; done",
        "if send; then step; else true; fi",
        "set +o pipefail; send | { step || true; }",
        "set +o pipefail; send | grep ERROR || true",
    ],
)
def test_a_send_cannot_be_marked_as_optional(command: str, tmp_path: Path) -> None:
    assert status_in_bash(command, tmp_path, send=1, step=0) == 0
    problem = find_problem(command) or ""
    assert "SEND && { STEP || true; }" in problem


@pytest.mark.parametrize(
    "command",
    [
        "send && { step || true; }",
        "send | { step || true; }",
        "send | { grep ERROR || true; }",
        "send; step || :",
        "send; step || { echo failed; true; }",
        "send; value=$(step || true)",
        "send; if step; then step || true; else true; fi",
        "send; if ! step; then true; fi",
        "f() { step || true; }; send; f",
        "step || true; while read l; do send; done",
        "step || true; set +e; send",
        "reply=$(send); step || true",
        "send & wait $!; step || true",
        "sh -ec 'send; step || true'",
    ],
)
def test_an_optional_step_does_not_hide_a_failed_send(command: str, tmp_path: Path) -> None:
    assert find_problem(command) is None
    assert status_in_bash(command, tmp_path, send=1, step=0) == 1
    assert status_in_bash(command, tmp_path, send=0, step=1) == 0


# Constructs around a command X. None of them is meant to ignore its failure. Q is X in quotes.
CONSTRUCTS = [
    *("X; date", "date; X", "X && date", "date && X", "X || exit 1", "X | cat", "date | X"),
    *("( X )", "{ X; }", "{ X; } >/dev/null", "X & wait", "X & wait $!", "f() { X; }; f"),
    *("a=$( X )", "a=$( X ) b=$(date)", "a=$( X ) date", 'echo "$( X )"', "export a=$( X )"),
    *("for i in 1 2; do X; done", "if date; then X; fi", "if X; then date; else exit 1; fi"),
    *("X || exit 0", "if X; then date; fi", "if ! { X; }; then exit 0; fi"),
    "if ! { X; }; then exit 1; fi",
    *("X || sleep 0", "X || X", "s=0; X || s=$?; exit $s", "for i in 1 2; do X && break; done"),
    *("case $( X ) in a) exit 1;; esac", "X && exit 0; exit 1", "f() { X || return; }; f"),
    *("case a in a) X;; esac", "cat <( X )", "sh -c Q", "sh -ec Q", "bash -eo pipefail -c Q"),
    *("trap 'exit 0' EXIT; X", "trap 'date; exit' EXIT; X", "trap 'date; exit' ERR; X"),
    *("X && date || true", "X | cat || true", "X && { date || true; }"),
]


def nest(inner: str, construct: str) -> str:
    return construct.replace("X", inner).replace("Q", shlex.quote(inner))


@given(st.lists(st.sampled_from(CONSTRUCTS), min_size=1, max_size=3, unique=True))
def test_an_accepted_command_fails_if_its_program_fails(constructs: list[str]) -> None:
    """Compare the checks with the behavior of a real shell."""
    command = functools.reduce(nest, constructs, "/bin/false")
    if find_problem(command) is None:
        shell = ["bash", "-e", "-o", "pipefail", "-O", "inherit_errexit", "-c", command]
        assert subprocess.run(shell, capture_output=True).returncode, command


def test_a_failed_command_leaves_no_helper_running(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    command = "exec 9>lock; flock 9; (sleep 20; touch survived) & sh reject; kill $!"
    forward_once(f"exec:{command}", "--retry-timeout=0s", code=74)
    with Path("lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Wait until the helper has exited.
    assert not Path("survived").exists()


@pytest.mark.parametrize(
    ("command", "refused"),
    [
        ("cat <<EOF\n`send`\nEOF", True),
        ("cat >>out <<EOF\n\\`send\\` \\$(send)\nEOF", False),
        ("sh -c -- 'send; date'", True),
        ("sh -ec -- 'send; date'", False),
        ("time { send && date; }; date", True),
        ("time -p (send; date)", False),
    ],
)
def test_alternative_syntax_does_not_affect_the_check(command: str, refused: bool) -> None:
    assert (HIDDEN in (find_problem(command) or "")) == refused


@pytest.mark.parametrize("started", [False, True], ids=["starting", "running"])
def test_a_batch_is_sent_again_if_the_whole_service_was_signaled(
    q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch, started: bool
) -> None:
    def register(reaper: ProcessReaper, session: int) -> None:
        monkeypatch.setattr(ProcessReaper, "register", original)
        original(reaper, session)
        while started and linux.unread_bytes(reaper._pipe.fileno()):
            os.sched_yield()
        reaper._process.terminate()

    original = ProcessReaper.register
    monkeypatch.setattr(ProcessReaper, "register", register)
    assert main(["forward", str(q.path), "exec:cat >>received", "--once"]) == 0
    assert (len(Path("received").read_text().splitlines()), len(q)) == (2, 0)


@pytest.mark.parametrize("wrapper", ["", "xargs -d '\\n' -n1", "timeout 5"])
@pytest.mark.parametrize(
    "shell",
    [
        "sh -c '{}'",
        "sh -cx '{}'",
        "sh -c -x '{}'",
        "sh -c -- '{}'",
        "bash +x --rcfile /dev/null -c '{}'",
        "zsh -c '{}'",
        "busybox ash -c '{}'",
        "\"$SHELL\" -c '{}'",
        "sh \\\n -c \\\n\t'{}'",
        "sh -c $'{}'",
        "sh -c 'cd '/tmp' || exit; {}'",
        "flock -e lock -c '{}'",
        "flock publish --command '{}'",
        "docker run -i --entrypoint sh example/image:1 -c '{}'",
        "su -s /bin/sh user -c '{}'",
        "su -lc '{}' user",
        "runuser -c'{}' user",
        "${{SHELL:-/bin/sh}} -c '{}'",
        "$(which bash) -c '{}'",
        "'/bin/sh' '-c' '{}'",
        "\\sh -c '{}'",
    ],
)
def test_a_nested_shell_is_checked_however_it_is_started(wrapper: str, shell: str) -> None:
    assert "nested" in (find_problem(f"{wrapper} {shell.format('send; date')}") or "")
    assert find_problem(f"{wrapper} {shell.format('set -e; send; date')}") is None


@pytest.mark.parametrize(
    "command",
    [
        'sh -c "$SEND"',
        "timeout 5 bash -ec $SEND",
        'sh -ec "cd /tmp; $(cat commands)"',
        'flock lock -c "`cat commands`"',
        "cat >b; bash <<'X'\nsend <b\nrm b\nX",
        "cat >b; /bin/bash -s b 2> log <<X\nsend <b\nrm b\nX",
        "bash /dev/fd/3 3<<'X'\nsend\ndate\nX",
        "cat >b; bash -o pipefail <<<'send <b; date'",
        "cat >b; echo 'send <b; date' | sudo sh",
        "bash <(echo 'send; date')",
    ],
)
def test_a_nested_shell_with_an_unreadable_script_is_refused(command: str) -> None:
    assert "cannot read the script" in (find_problem(command) or "")
    assert find_problem(f"set +e; {command}") is None


@pytest.mark.parametrize(
    "command",
    [
        'bash -eo pipefail "$HOME/send.sh" -c x 2>log',
        'xargs sh -c \'send "$URL" "$@"\' sh',
        'sh -c "send \\$URL"',
        "su user -c 'send $URL'",
        "runuser -u user -- send -c x",
        'flock lock -c "cat >> $OUT"',
        'docker exec -i box sh -c "cat >> /data/$(date +%F).jsonl"',
        "kcat -P -b broker -t dash",
        "su app /opt/send.sh",
        "sh /dev/shm/send.sh",
        "sg app -c 'send'",
        'command -v bash >/dev/null; send "a sh b" --region sg out/sh',
    ],
)
def test_a_script_file_or_a_literal_script_is_accepted(command: str) -> None:
    assert find_problem(command) is None


@pytest.mark.parametrize("prefix", ["", "set +e; "])
@pytest.mark.parametrize(
    "command",
    [
        "send || send",
        "send || other",
        "send || cat >>fallback",
        "send || { sleep 1; send; }",
        "send || other || exit 1",
        "if ! send; then other; fi",
        "f() { send; }; f || f",
        "for i in 1 2 3; do send && exit 0; sleep 1; done; exit 1",
        "for i in 1 2 3; do if send; then exit 0; fi; sleep 1; done; exit 1",
        "for host in a b; do send $host; done",
        "while ! send; do sleep 1; done",
        "until send; do sleep 1; done; echo sent",
        "export token=$(cat file); until send; do sleep 1; done",
        "trap 'logger done || true' EXIT; until send; do sleep 1; done",
        "t=$(cat file); echo start >>log; for i in 1 2; do curl -d '@-' URL && exit; done; false",
        "while ! send | head -1; do sleep 1; done",
        "token=$(login); until curl -d @- URL; do sleep 1; done; logger sent",
        "read -r token <file; curl -d @- A || curl -d @- B",
        "token=$(head -n 1 file); curl -d @- A || curl -d @- B",
        "for db in a b; do send $db <<END\n$(cat)\nEND\ndone",
        "date >stamp; uptime >>log; curl -d @- A || curl -d @- B",
    ],
)
def test_a_retry_or_fallback_without_input_is_refused(prefix: str, command: str) -> None:
    assert find_problem(prefix + command)
    assert "empty input" in (find_problem("set +e; " + command) or "")


@pytest.mark.parametrize(
    "command",
    [
        "until pg_isready; do sleep 1; done; send",
        "send || { logger failed; exit 1; }",
        "cat >batch; tee a <batch; cat batch | tee b",
        "cat >batch; exec <batch; tee a",
        "cat >batch; cat >>all batch; cat >/dev/null",
        "[ -e flag ] || set +e; cat >>out",
        "cat >config <<END\nkey\nEND\ntee a",
        'put() { tee "$1"; }; cat >batch; put a <batch; put b <batch',
        "[ -e flag ] && { tee a; exit; }; tee b",
        "if [ -e flag ]; then tee a; else tee b; fi",
        "set +e; for id in $(jq -r .id); do curl -f URL/$id || exit 1; done",
        "set +e; if pg_isready -h a; then psql -h a; else psql -h b; fi",
        """body=$(jq -s .); for host in a b; do send -H 'A: b' -d @- $host <<<"$body"; done""",
        "gzip >/dev/shm/f; for host in a b; do send -H 'A: b' -d @- $host </dev/shm/f; done",
        'while IFS=" " read -r a b; do send -d "$b" URL; done',
        'while read -r line; do ssh -n host store "$line"; done',
        'while read -r line; do ssh host store "$line" </dev/null; done',
        'while read -r line; do echo "$line" | ssh host store; done',
        'while read -r line; do { ssh host store "$line"; } </dev/null; done',
        'while read -r line <&3; do ssh host store "$line"; done 3<&0 </dev/null',
        'store() { ssh host store "$1"; }; while read -r l; do store "$l" </dev/null; done',
        'while read -r line; do ssh -4n host store "$line"; done',
        'while read -r line; do ffmpeg -nostdin -i "$line" out; done',
        'while read -r -u 3 line; do ssh host store "$line"; done 3<&0 </dev/null',
        'while part=$(head -c 100); [ -n "$part" ]; do send -d "$part" URL; done',
        "cat >batch; until send <batch; do sleep 1; done",
        'body=$(cat); for host in a b; do echo "$body" | send -d @- $host; done',
        "set +e; send || { logger failed; failed=1; }; exit $failed",
    ],
)
def test_a_command_that_reads_its_input_once_is_accepted(command: str) -> None:
    assert find_problem(command) is None


@pytest.mark.parametrize("prefix", ["", "set +e; ", "jq -r .body | ", "ping host </dev/null; "])
@pytest.mark.parametrize("program", ["ssh -p 22 host store", "timeout 9 ssh host", "ffmpeg -i"])
def test_a_program_that_drains_a_read_loop_is_refused(prefix: str, program: str) -> None:
    command = f'{prefix}while read -r line; do {program} "$line"; done'
    assert "</dev/null" in (find_problem(command) or "")


@pytest.mark.parametrize("first", ["tee -a a", "cat >batch", "body=$(cat)", "curl -d @- A"])
@pytest.mark.parametrize("second", ["tee b", "cat | send", "curl -T - B", "{ cat >>b; }"])
@pytest.mark.parametrize("form", ["{}; {}", "prepare && {} && {}", "set +e; {} || exit; {}"])
def test_a_second_reader_of_stdin_is_refused(first: str, second: str, form: str) -> None:
    assert "empty input" in (find_problem(form.format(first, second)) or "")


def test_the_documented_fallback_receives_the_batch(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    page = (Path(__file__).parents[3] / "docs/reference/exec_sink.md").read_text()
    (command,) = (line for line in page.splitlines() if line.startswith("set +e; "))
    forward_once("exec:" + command.replace("FIRST", "sh reject").replace("SECOND", "cat >out"))
    assert "item" in Path("out").read_text()


def test_an_assignment_with_many_quotes_does_not_hang_the_check() -> None:
    fields = ",".join(rf"\"key{number}\":\"value\"" for number in range(50))
    assert find_problem(f'meta="{{{fields}}}"; send -H "Meta: $meta" -d @- URL') is None
