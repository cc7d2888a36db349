"""Turn a how-to page into a project directory, and run the page's commands in it.

A Python block whose first line is a comment such as `# jobs.py` is the content of that file.
"""

import contextlib
import http.client
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PAGES_WITH_FILES = ("worker_pools.md", "process_pools.md", "web.md", "django.md")
_HOWTO = Path(__file__).resolve().parents[2] / "docs/howto"
_BLOCK = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)


class Project:
    def __init__(self, page: str, directory: Path) -> None:
        self.directory = directory
        self._text = (_HOWTO / page).read_text()
        for block in self.blocks("python"):
            name = re.match(r"# (\S+\.py)\n", block)
            assert name, f"this example does not name its file:\n{block}"
            self.write(name[1], block)

    def blocks(self, language: str) -> list[str]:
        return [text for found, text in _BLOCK.findall(self._text) if found == language]

    def command(self, start: str) -> str:
        """Return the page's only shell block that starts with `start`."""
        (found,) = (block.strip() for block in self.blocks("") if block.startswith(start))
        return found

    def write(self, name: str, text: str) -> None:
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    @contextlib.contextmanager
    def start(self, script: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
        """Start a shell script. The shell replaces itself with the program of a simple command."""
        python = shlex.quote(sys.executable)
        script = re.sub(r"(?m)(^|\| )(mpqueue|gunicorn|uvicorn) ", rf"\1{python} -m \2 ", script)
        script = re.sub(r"(?m)^python ", f"{python} ", script)
        with subprocess.Popen(
            ["bash", "-eo", "pipefail", "-c", script],
            cwd=self.directory,
            text=True,
            start_new_session=True,
            **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options},
        ) as process:
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, script: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        with self.start(script) as process:
            stdout, stderr = process.communicate()
        assert process.returncode == status, stdout + stderr
        return subprocess.CompletedProcess(script, status, stdout, stderr)

    @contextlib.contextmanager
    def serve(self, command: str) -> Iterator[None]:
        """Run Gunicorn or Uvicorn on a socket that post() connects to."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._port, fd = listener.getsockname()[1], listener.fileno()
            option = f"--fd {fd}" if command.startswith("uvicorn") else f"--bind fd://{fd}"
            with self.start(f"{command} {option}", pass_fds=[fd], stdout=None, stderr=None):
                listener.close()  # A request must fail, not wait, if the server exits.
                yield

    def post(self, path: str, body: str, content_type: str = "application/json") -> int:
        """Send a request to the server, and return the status."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port)) as connection:
            connection.request("POST", path, body, {"Content-Type": content_type})
            return connection.getresponse().status
