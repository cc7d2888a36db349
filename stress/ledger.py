"""Append-only text files in which processes record queue operations, one per line.

Each line is written by one system call, so SIGKILL can truncate only the last line of a file.
Readers ignore a truncated line.

    producer-<id>    a <n> <count> <first seq> [<ns>]
                                                   put of n .. n+count-1 returned; ready by <ns>
                     x <n> <count> 0               that put was refused
                     w <n> <count> <due ns>        about to be put with a delay
                     s <n> 1 <seq>                 put of the shared, deduplicated item n returned
    cli-<id>         <seq>                         from `mpqueue put --print-seq`, in order of n
    consumer-<id>    r <ns>                        got the consumer role
                     q <ns>                        a reserve began then, and its deliveries follow
                     i <ns>                        a reserve began then, and timed out
                     d <ns> <seq> <attempts> <producer> <n> [<original seq>]
                                                   delivered (producer -1: corrupt body)
                     n <ns> <seq>                  about to be nacked, requeued or dead-lettered
                     f <ns> <seq> <delay ns>       that call returned; the delay is at most this
                     t <ns> <seq>                  about to be acked
                     k <ns> <seq>                  the item's ack returned
                     e <ns> <seq>                  its ack was refused: the delivery was stale
    boots            b <ns>                        all processes were dead, the boot id changed

Times are CLOCK_MONOTONIC in nanoseconds, which all processes share.
"""

import os
from collections.abc import Iterator
from pathlib import Path


class Ledger:
    """Appends records to a ledger file."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def write(self, lines: str) -> None:
        """Append newline-terminated lines in one system call."""
        os.write(self._fd, lines.encode())


def read(path: Path) -> Iterator[list[str]]:
    """Yield the fields of each complete line."""
    text = path.read_text()
    for line in text[: text.rfind("\n") + 1].splitlines():
        yield line.split()
