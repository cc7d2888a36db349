"""An `exec:` sink refuses the curl commands that would lose a batch, and accepts the safe ones."""

import shutil
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from mpqueue.forward.shell.checks import find_problem

REMEDY = "--fail --location --max-redirs 0"
STATUS = "-o /dev/null -w %{http_code}"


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
        f"post() {{ curl {STATUS} -d @- URL; }}; post | grep -q ^2",
        "post() { curl -d @- URL; }; post",
        f"curl -L {STATUS} -d @- URL | grep -q ^2",
        f"curl {STATUS} -d @- URL | grep -q ^2",
        f'code=$(curl {STATUS} -d @- URL); [ "$code" = 200 ]',
        f"curl {REMEDY} --data-binary @- URL",
        "curl -fsSL --max-redirs 0 -d@- URL",
        "curl -fL --post301 --post302 -d @- URL",
    ],
)
def test_a_command_is_refused_exactly_if_curl_can_lose_the_batch(
    template: str, address: str
) -> None:
    def loses_batch(status: int) -> bool:
        Endpoint.stored = []
        command = ["sh", "-ec", template.replace("URL", f"{address}/{status}")]
        result = subprocess.run(command, input=b"item", capture_output=True)
        return result.returncode == 0 and Endpoint.stored != [b"item"]

    assert not loses_batch(200) and Endpoint.stored
    is_unsafe = any(map(loses_batch, [301, 302, 307, 401, 500]))
    problem = find_problem(template)
    assert REMEDY in (problem or "") if is_unsafe else problem is None


def test_curl_is_checked_if_jq_extracts_its_data() -> None:
    command = 'jq -r .body | while read -r body; do curl -d "$body" URL; done'
    assert REMEDY in (find_problem(command) or "")


@pytest.mark.parametrize(
    "command",
    [
        "send; curl -f https://example.net/heartbeat",
        'send || { curl -d "failed on $HOSTNAME" -d to=me@example.net URL; exit 1; }',
        f'token=$(curl -fL -d "key=$KEY" LOGIN); curl {REMEDY} -H "$token" -d @- URL',
        'send; { curl -d "$HOSTNAME" https://example.net/log || true; }',
        "curl -T - ftp://example.net/batch",
        "set +e; curl -d @- https://example.net >reply && grep -q stored reply",
        "curl -K settings -d @- https://example.net",
        "curl -d @- -o reply https://example.net && grep -q stored reply",
    ],
)
def test_other_uses_of_curl_are_accepted(command: str) -> None:
    assert find_problem(command) is None
