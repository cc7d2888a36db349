"""`manage.py mpqueue_work`: run the tasks of one queue in a pool of worker processes."""

import argparse
import sys
import time
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, DEFAULT_TASK_QUEUE_NAME, task_backends

from mpqueue import cli
from mpqueue.cli.commands import work
from mpqueue.cli.support import exit_codes
from mpqueue.django import Backend, worker


class Command(BaseCommand):
    """`mpqueue work`, with the queue and the handler taken from the project."""

    help = "Run the tasks of one queue in a pool of worker processes."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Add the command's arguments to `parser`."""
        parser.add_argument(
            "queue",
            metavar="QUEUE",
            nargs="?",
            default=DEFAULT_TASK_QUEUE_NAME,
            help="name of the queue (default: %(default)s)",
        )
        parser.add_argument(
            "--backend",
            metavar="ALIAS",
            default=DEFAULT_TASK_BACKEND_ALIAS,
            help="key of the backend in the TASKS setting (default: %(default)s)",
        )
        work.add_pool_options(parser)

    def handle(self, **options: Any) -> None:
        """Run the pool until it stops, and exit with the exit code of `mpqueue work`."""
        if code := cli.run_command(partial(_run, argparse.Namespace(**options))):
            sys.exit(code)


def _run(args: argparse.Namespace) -> int:
    with exit_codes.as_usage_error(ImproperlyConfigured, ImportError, TypeError, ValueError):
        if not (args.backend in task_backends and isinstance(task_backends[args.backend], Backend)):
            raise ImproperlyConfigured(
                f"TASKS has no backend {args.backend!r} of the class mpqueue.django.Backend; "
                "correct the setting, or select another backend with --backend"
            )
        queue = task_backends[args.backend].get_queue(args.queue)
    worker.close_connections()
    handler = partial(worker.run_task, args.backend, args.queue, time.time())
    return work.run_pool(queue, handler, partial(worker.load_tasks, args.initializer), args)
