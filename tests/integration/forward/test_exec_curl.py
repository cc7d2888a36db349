"""An `exec:` sink refuses the curl commands that would lose a batch, and accepts the safe ones."""

import shutil
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from mpqueue.forward.shell.checks import find_problem

REMEDY = "--fail --location --max-redirs 0"
STATUS = "-o /dev/null -w %{http_code}"
TESTS = [  # Tests of the HTTP status in the variable `code` that accept some rejections.
    "case $code in 2*) echo ok;; *) echo failed;; esac",
    "if [ $code != 200 ]; then echo failed; exit; fi",
    "if [ $code -ge 400 ]; then exit 1; fi",
    "[ $code = 200 ] || exit 0",
    "echo $code | grep -qv ^5",
    f"code=$(curl {STATUS} HEALTH); [ $code = 200 ]",
]


class Endpoint(BaseHTTPRequestHandler):
    """Respond to a POST with the status in its path. Only the path /200 stores the body."""

    stored: list[bytes]

    def do_POST(self) -> None:
        body, status = self.rfile.read(int(self.headers["Content-Length"])), int(self.path[1:])
        if status == 200:
            self.stored.append(body)
        self.send_response(status)
        self.send_header("Location", "/200")
        self.end_headers()
        self.wfile.write(b"2 items were received\n")

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("no_proxy", "*")
    with HTTPServer(("127.0.0.1", 0), Endpoint) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
@pytest.mark.parametrize(
    "template",
    [
        "curl -d @- URL",
        "curl -sSf --data-binary @- URL",
        "curl -fsSLd@- URL",
        "/usr/bin/env A=1 nice -n 1 curl -d @- URL",
        "setsid -w -f curl -L --max-redirs 0 -d @- URL",
        "curl --fail-early -L --max-redirs 0 -d @- URL",
        "curl -L --max-redirs 0 -Hf:1 -d @- URL",
        "curl -fL --max-time 0 -d @- URL",
        "curl -fL --post301 -d @- URL",
        'body=$(cat); timeout 60 curl -f -d "$body" URL | cat',
        f"curl {STATUS} -d @- URL",
        "curl -f \\\n-d @- URL  # don't retry",
        f"curl -d @- \\\n{REMEDY} URL",
        'curl -d "$(cat)" URL; env true',
        "xargs -I{} curl -d {} URL",
        'while read -r line || [ -n "$line" ]; do curl -d "$line" URL; done',
        "curl --proxy socks5://unused -d @- URL",
        "post() { curl -d @- URL; }; post",
        f"curl -L {STATUS} -d @- URL | grep -q ^2",
        f"curl {STATUS} -d @- URL | grep -q ^2",
        f"curl {REMEDY} --data-binary @- URL",
        "curl -fsSL --max-redirs 0 -d@- URL",
        f"curl {REMEDY} -d @- URL STORE",
        f"curl {REMEDY} --fail-early -d @- URL STORE",
        f'u=URL; curl {REMEDY} -H "$HOME: 1" -d @- "$u"',
        'sed s/a/a/ | while read -r line || [ "$line" ]; do curl -d "$line" URL; done',
        'body=$(sed s/a/a/); curl -d "$body" URL',
        'words=$(sed s/a/a/); for word in $words; do curl -d "$word" URL; done',
        'cat >batch; curl -d "$(cat batch)" URL',
        'post() { curl "$@"; }; sed s/a/a/ | post -d @- URL',
        '"curl" -d @- URL',
        "curl -i -d @- URL | grep HTTP | cat",
        "curl -d @- URL >out; if [ -s out ]; then cat out; fi",
        "curl -d @- URL >out; grep ERROR out || true",
        f"if ! curl {STATUS} -d @- URL | LC_ALL=C grep -q ^2; then exit 1; fi",
        f"curl {REMEDY} --connect-timeout ${{T:-5}} -d @- URL",
        "sed s/a/a/ | xargs -I{} curl -d {} URL",
        "options='-d @-'; curl $options URL",
        """curl -H "A: $(echo 1 | tr -d '"')" -d @- URL""",
        'reply=$(curl -d @- URL); echo "$reply"',
        "curl -f -d @- URL | { ! grep error; }",
        "curl -o r -d @- URL; grep -q root /etc/passwd",
        f"curl {STATUS} -d @- URL | /bin/grep -q ^2",
        f"curl {STATUS} -d @- URL | grep -qx '2..'",
        f"curl {STATUS} -d @- URL | grep -q 2",
        f"curl {STATUS} -d @- URL | grep -vq ^5",
        f"sed s/a/a/ | curl {STATUS} -d @- URL | grep -x 200 ",
        "curl -o /dev/fd/1 -w %{http_code} -d @- URL | grep -q ^2",
        f"curl {REMEDY} --no-fail -d @- URL",
        "curl -w %{http_code} -d @- URL | grep -q ^2",
        "curl -o /dev/null -w %{size_download} -d @- URL | grep -q ^2",
        "curl -i -d @- URL | grep -q HTTP",
        f"xargs -I@@ bash -o pipefail -c 'curl {STATUS} -d @@ URL | grep -q ^2'",
        *(f"code=$(curl {STATUS} -d @- URL); {test}" for test in TESTS),
    ],
)
def test_a_command_is_refused_exactly_if_curl_can_lose_the_batch(
    template: str, address: str, tmp_path: Path
) -> None:
    def fill(status: int) -> str:
        command = template.replace("URL", f"{address}/{status}")
        return command.replace("STORE", f"{address}/200").replace("HEALTH", address)

    def loses_batch(status: int) -> bool:
        Endpoint.stored = []
        command = ["sh", "-ec", fill(status)]
        result = subprocess.run(command, input=b"item", capture_output=True, cwd=tmp_path)
        expected = [b"item"] * (1 + template.count("STORE"))
        return result.returncode == 0 and Endpoint.stored != expected

    assert not loses_batch(200) and Endpoint.stored
    is_unsafe = any(map(loses_batch, [301, 302, 307, 401, 500]))
    problem = find_problem(fill(200))
    assert REMEDY in (problem or "") if is_unsafe else problem is None


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ('jq -r .body | while read -r body; do curl -d "$body" URL; done', REMEDY),
        ("gzip | curl -F 'log-file=@-;filename=b.gz' URL", REMEDY),
        ("gzip >batch; curl --data-urlencode items@batch URL", REMEDY),
        ('jq -R . | while read; do curl -d "$REPLY" URL; done', REMEDY),
        ('body="items: $(sed s/a/a/)"; curl -d "$body" URL', REMEDY),
        ("curl -d @- URL | jq -er .ok", REMEDY),  # jq 1.6 accepts an empty response.
        # One successful request would satisfy each of these tests.
        (f'while read -r l; do curl {STATUS} -d "$l" URL; done | grep -q ^2', REMEDY),
        (f'while read -r l; do c=$(curl {STATUS} -d "$l" URL); done; [ $c = 200 ]', REMEDY),
        (f"xargs -I@@ curl {STATUS} -d @@ URL | grep -q ^2", REMEDY),
        (f"curl {STATUS} -d @- http://a http://b | grep -q ^2", REMEDY),
        (f"cat >f; {{ curl {STATUS} -d @f A; curl {STATUS} -d @f B; }} | grep -q ^2", REMEDY),
        (f"curl {REMEDY} -d @- one/items two:80/items", "--fail-early"),
        (f"curl {REMEDY} -d @- 'http://host/{{a,b}}'", "--fail-early"),
        (f"curl {REMEDY} --fail-early URL --next -d @- URL", REMEDY),
        (f"curl {STATUS} -D - -d @- URL | grep -q 202", REMEDY),  # It matches the Date header.
        ("curl -d @- HTTP://host", REMEDY),
        ("curl -fL --post301 --post302 -d @- URL", REMEDY),  # It could reach a login page.
        (f"curl {REMEDY} --retry 3 -T - URL", "Remove '--retry'"),
        (f"curl {STATUS} -d @- URL | grep -q ^2 || [ $? = 1 ]", "although 'curl' has failed"),
    ],
)
def test_other_unsafe_commands_are_refused(command: str, remedy: str) -> None:
    assert remedy in (find_problem(command) or "")


@pytest.mark.parametrize(
    "command",
    [
        "send; curl -f https://example.net/heartbeat",
        'send || { curl -d "failed on $HOSTNAME" -d to=me@example.net URL; exit 1; }',
        f'token=$(curl -fL -d "key=$KEY" LOGIN); curl {REMEDY} -H "$token" -d @- URL',
        'send; { curl -d "$HOSTNAME" https://example.net/log || true; }',
        f"curl {REMEDY} --retry 3 --data-binary @- URL",
        f"curl {REMEDY} -d @- URL | jq -er .ok",
        f'while read -r l; do curl {STATUS} -d "$l" URL | grep -q ^2; done',
        "send --via curl",
        "curl -T - ftp://example.net/batch",
        "set +e; curl -d @- https://example.net >reply && grep -q stored reply",
        "curl -K settings -d @- https://example.net",
    ],
)
def test_other_uses_of_curl_are_accepted(command: str) -> None:
    assert find_problem(command) is None


@pytest.mark.parametrize(
    "command",
    [
        f'code=$(curl {STATUS} -d @- URL); [ "$code" = 200 ]',
        f"case $(curl {STATUS} -d @- URL) in 2*) ;; *) exit 1;; esac",
        f"curl {STATUS} -d @- URL >reply; grep -q ^2 reply",
        f"post() {{ curl {STATUS} -d @- URL; }}; post | grep -q ^2",
        'r=$(curl -d @- URL); errors=$(echo "$r" | jq .errors); [ "$errors" = false ]',
        "curl -d @- -o reply URL && grep -q stored reply",
    ],
)
def test_any_other_test_of_the_response_is_accepted_with_the_suggested_options(
    command: str,
) -> None:
    assert REMEDY in (find_problem(command) or "")
    assert find_problem(command.replace("curl", f"curl {REMEDY}")) is None
