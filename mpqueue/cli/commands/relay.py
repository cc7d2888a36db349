"""`mpqueue relay`: move the rows of an outbox table into a queue.

See `mpqueue.outbox` for the delivery guarantees.
"""

import argparse
import contextlib
import os
import sqlite3
import stat
from collections.abc import Iterator
from typing import Any

from mpqueue._util.extras import library
from mpqueue._util.paths import file_type
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.outbox import Relay

EXAMPLES = """\
mpqueue relay spool --sqlite app.db
mpqueue relay spool --postgres "dbname=shop" --until-empty
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    where = parser.add_mutually_exclusive_group(required=True)
    where.add_argument("--sqlite", metavar="FILE", help="the database file that holds the outbox")
    where.add_argument(
        "--postgres",
        metavar="CONNINFO",
        help='a libpq connection string; pass "" to use PGHOST, PGUSER, PGPASSWORD and so on',
    )
    parser.add_argument(
        "--table",
        metavar="NAME",
        default="mpqueue_outbox",
        help="the outbox table, created if necessary (default: mpqueue_outbox)",
    )
    arguments.add_count(
        parser,
        "--batch",
        "maximum number of rows to put before deleting them",
        type=arguments.int_range(1, 100_000),
        default=100,
    )
    arguments.add_time(
        parser, "--interval", "polling interval while the table is empty", default="100ms"
    )
    parser.add_argument(
        "--until-empty", action="store_true", help="exit when no row is left, instead of waiting"
    )
    arguments.add_stall_timeout(parser)
    arguments.add_wait(parser, "wait for another relay to exit")


def run(args: argparse.Namespace) -> int:
    """Relay rows and print a summary. The exit code is 9 if the queue refused a row."""
    if "MPQUEUE_KEY_FILE" in os.environ:
        raise exit_codes.UsageError(
            "MPQUEUE_KEY_FILE is set, but relay cannot encrypt; unset it to relay plaintext"
        )
    with _connection(args) as connection, key_file.open_queue(args.path, None) as queue:
        try:
            relay = Relay(connection, queue, table=args.table, batch=args.batch, wait=args.wait)
        except BlockingIOError as error:
            output.report(str(error))
            return exit_codes.BUSY
        except ValueError as error:
            raise exit_codes.UsageError(str(error)) from None
        with relay:
            try:
                relay.run(
                    interval=args.interval,
                    until_empty=args.until_empty,
                    stall_timeout=args.stall_timeout,
                )
            finally:
                output.report(
                    f"{relay.relayed} relayed, {relay.skipped} skipped, {relay.refused} refused"
                )
    return exit_codes.DEAD_LETTERS if relay.refused else exit_codes.OK


@contextlib.contextmanager
def _connection(args: argparse.Namespace) -> Iterator[Any]:
    """Open the database connection, and translate its errors into OSError."""
    if args.sqlite is not None:
        if file_type(args.sqlite) != stat.S_IFREG:
            raise exit_codes.UsageError(f"--sqlite {args.sqlite}: there is no such file")
        try:
            with contextlib.closing(sqlite3.connect(args.sqlite, timeout=60)) as database:
                yield database
        except sqlite3.Error as error:
            raise OSError(f"{args.sqlite}: {error}") from error
        return
    with exit_codes.as_usage_error(ImportError):
        psycopg = library("psycopg", "postgres", "--postgres")
    try:
        with contextlib.closing(_connect(psycopg, args.postgres)) as session:
            try:
                yield session
            except exit_codes.Terminated:
                # Cancel the running query on SIGTERM, as psycopg itself does on Ctrl-C. A session
                # that is waiting for a lock does not notice a disconnection, so it would stay open
                # and keep the lock that allows only one relay at a time. The next relay could then
                # not start.
                with contextlib.suppress(psycopg.Error):
                    session.cancel_safe(timeout=1)
                raise
    except (psycopg.Error, UnicodeEncodeError) as error:
        raise OSError(f"PostgreSQL: {' '.join(str(error).split())}") from error


def _connect(psycopg: Any, conninfo: str) -> Any:
    """Connect to PostgreSQL. If `conninfo` is malformed, the error quotes no part of it."""
    try:
        return psycopg.connect(conninfo, autocommit=True)
    except psycopg.Error as error:
        from mpqueue.forward.postgres.url import parse, without_quotes

        if conninfo.startswith(("postgresql://", "postgres://")):
            with exit_codes.as_usage_error(ValueError, prefix="--postgres: "):
                parse(conninfo)
        if isinstance(error, psycopg.ProgrammingError):
            raise type(error)(without_quotes(str(error))) from None
        raise
