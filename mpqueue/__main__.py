"""Entry point for `mpqueue` and `python -m mpqueue`."""

import _signal  # The `signal` wrapper imports `enum`, which would delay installing the handlers.
import os
import sys


def _exit_now(number: int, frame: object) -> None:
    os._exit(128 + number)


def main() -> int:
    """Run the command line and return its exit code."""
    # Exit without a traceback if a signal arrives during startup or shutdown. Importing this module
    # must not install the handlers, because multiprocessing imports it in the processes that jobs
    # start. A Python handler would keep terminate() from stopping a process that is running C code.
    for number in (_signal.SIGINT, _signal.SIGTERM):
        if _signal.getsignal(number) != _signal.SIG_IGN:  # Shells ignore SIGINT in background jobs.
            _signal.signal(number, _exit_now)
    _open_missing()
    from mpqueue import cli
    from mpqueue.cli.support import streams

    streams.install()
    return cli.main(exiting=True)


def _open_missing() -> None:
    """Open /dev/null on closed standard descriptors, so that no queue file receives their numbers.

    The new stdin is write-only and the new stdout is read-only, so using either still fails with
    EBADF. Output to the new stderr is discarded.
    """
    for number, flags in ((0, os.O_WRONLY), (1, os.O_RDONLY), (2, os.O_WRONLY)):
        try:
            os.fstat(number)
        except OSError:
            # Child processes must inherit this standard descriptor.
            os.set_inheritable(os.open(os.devnull, flags), True)
    if sys.stdin is None:
        sys.stdin = open(0, encoding="utf-8", closefd=False)
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)


if __name__ == "__main__":
    sys.exit(main())
