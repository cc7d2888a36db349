"""`mpqueue metrics`: export Prometheus metrics to stdout, to a file or over HTTP."""

import argparse
import contextlib
import socket
import sys
from collections.abc import Iterator
from typing import Any

from mpqueue import metrics
from mpqueue._util.extras import library
from mpqueue.cli.support import arguments, exit_codes, output

EXAMPLES = """\
mpqueue metrics spool
mpqueue metrics orders emails --listen 9100
mpqueue metrics spool --textfile /var/lib/node_exporter/mpqueue.prom
"""

_CLIENT_TIMEOUT_S = 5.0


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_paths(parser)
    destination = parser.add_mutually_exclusive_group()
    destination.add_argument(
        "--textfile",
        metavar="FILE",
        help="write to FILE atomically, for node_exporter's textfile collector",
    )
    destination.add_argument(
        "--listen",
        metavar="[HOST:]PORT",
        type=_address,
        help="serve the metrics over HTTP, without authentication, on HOST (default: 127.0.0.1); "
        "port 0 selects a free port; requires mpqueue[prometheus]",
    )
    parser.add_argument(
        "--openmetrics",
        action="store_true",
        help="use the OpenMetrics 1.0 format (default: Prometheus text 0.0.4)",
    )


def run(args: argparse.Namespace) -> int:
    """Export the metrics. Report an unreadable queue on stderr, but still return exit code 0."""
    last_errors: dict[str, str] = {}

    def report(queue: str, error: Exception) -> None:
        text = str(error) or type(error).__name__
        if last_errors.get(queue) != text:  # Do not repeat the same error on every scrape.
            last_errors[queue] = text
            output.report(text if queue in text else f"{queue}: {text}")

    if args.listen is not None:
        if args.openmetrics:
            raise exit_codes.UsageError(
                "--openmetrics cannot be used with --listen, because the scraper selects the format"
            )
        _serve(args.listen, args.paths, report, last_errors)
        return exit_codes.OK
    text = metrics.render(args.paths, openmetrics=args.openmetrics, report=report)
    if args.textfile is None:
        # The Prometheus and OpenMetrics formats both require UTF-8, whatever the locale is.
        sys.stdout.buffer.write(text.encode())
    else:
        output.replace_file(args.textfile, text, rb"# HELP mpqueue_")
    return exit_codes.OK


def _serve(
    address: tuple[str, int], paths: list[str], report: metrics.Report, last_errors: dict[str, str]
) -> None:
    """Print the server's URL and serve requests until SIGINT or SIGTERM."""

    class Collector(metrics.Collector):
        """Clears a queue's last error once the queue is readable, so that a repeat is logged."""

        def collect(self) -> Iterator[Any]:
            for metric in super().collect():
                for sample in metric.samples:
                    if sample.name == "mpqueue_up" and sample.value:
                        last_errors.pop(sample.labels["queue"], None)
                yield metric

    with exit_codes.as_usage_error(ImportError):
        prometheus = library("prometheus_client", "prometheus", "--listen")
    registry = prometheus.CollectorRegistry()
    registry.register(Collector(*paths, report=report))
    host, port = address
    try:
        server, thread = prometheus.start_http_server(port, host, registry)
    except OSError as error:
        raise OSError(error.errno, f"cannot listen on {host}:{port}: {error.strerror}") from error
    try:
        # Override two defaults of the server: an idle client would occupy a thread forever, and a
        # disconnect would print a traceback.
        socket.setdefaulttimeout(_CLIENT_TIMEOUT_S)
        server.handle_error = _report_request_error
        host, port = server.server_address[:2]
        with contextlib.suppress(BrokenPipeError):
            print(f"http://{f'[{host}]' if ':' in host else host}:{port}/metrics", flush=True)
        thread.join()
    finally:
        server.shutdown()
        server.server_close()


def _report_request_error(*_: object) -> None:
    if not isinstance(error := sys.exception(), ConnectionError | TimeoutError):
        output.report(f"a scrape failed: {error!r}")


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise argparse.ArgumentTypeError(f"invalid address {text!r}; write IPv6 as [::1]:9100")
    if not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise argparse.ArgumentTypeError(f"invalid address {text!r}; expected PORT or HOST:PORT")
    return host or "127.0.0.1", int(port)
