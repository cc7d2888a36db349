"""Simulate a crash or power cut at a chosen system call of `mpqueue._sinks.files.rotating_file`.

A `Disk` replaces that module's `os`. It forwards every call to real files and counts the calls that
modify or flush them. To simulate a kill, it raises `SimulatedCrash` before, during or after the
chosen call. `cut_power()` then discards a random subset of the unflushed data and directory
changes.

The checkpoint file records an inode number, so inodes must survive `cut_power()`. The disk
therefore keeps a hard link to every file in a sibling directory.
"""

import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

STEPS = ("open", "write", "pwrite", "ftruncate", "replace", "fdatasync", "fsync")


class SimulatedCrash(BaseException):
    """Raised at the point where the simulated process is killed."""


class Disk:
    """A replacement for the `os` module that tracks the durability of files in `self.directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "log"
        self._keep = directory / "keep"
        self.directory.mkdir()
        self._keep.mkdir()
        self._durable: dict[int, bytes] = {}
        self._names: dict[str, int] = {}  # Maps names to inodes as of the last directory flush.
        self._pending: list[Callable[[dict[str, int]], None]] = []
        self.arm(0, "before")

    def arm(self, at: int, mode: str) -> None:
        """Crash at step `at`, or never if it is 0. `mode` is "before", "half" or "after"."""
        self.count, self._at, self._mode = 0, at, mode

    def __getattr__(self, name: str) -> Any:
        real = getattr(os, name)
        return real if name not in STEPS else lambda *args: self.step(name, real, args)

    def step(self, name: str, real: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Run one modifying call, and crash if it is the armed step."""
        if name == "open" and not args[1] & os.O_CREAT:
            return real(*args)
        self.count += 1
        dies = self.count == self._at
        if dies and self._mode == "before":
            raise SimulatedCrash
        if dies and self._mode == "half":
            if name in ("write", "pwrite", "ack"):
                real(args[0], bytes(args[1])[: len(args[1]) // 2], *args[2:])
            raise SimulatedCrash
        created = name == "open" and not os.path.exists(args[0])
        result = None if name in ("fdatasync", "fsync") else real(*args)
        if created:
            self._created(args[0], result)
        elif name == "replace":
            self._renamed(os.path.basename(args[0]), os.path.basename(args[1]))
        elif name == "fdatasync":
            self._durable[os.fstat(args[0]).st_ino] = self._content(os.fstat(args[0]).st_ino)
        elif name == "fsync":
            self._names = self._live_names()
            self._pending.clear()
        if dies:
            if name == "open":
                os.close(result)  # The kernel closes the descriptors of a killed process.
            raise SimulatedCrash
        return result

    def _created(self, path: str, fd: int) -> None:
        inode = os.fstat(fd).st_ino
        os.link(path, self._keep / str(inode))
        self._durable[inode] = b""
        name = os.path.basename(path)
        self._pending.append(lambda names: names.update({name: inode}))

    def _renamed(self, old: str, new: str) -> None:
        def apply(names: dict[str, int]) -> None:
            if old in names:
                names[new] = names.pop(old)

        self._pending.append(apply)

    def _content(self, inode: int) -> bytes:
        return (self._keep / str(inode)).read_bytes()

    def flushed(self, path: Path) -> bytes:
        """Return the contents of the file as of its last flush."""
        return self._durable[path.stat().st_ino]

    def _live_names(self) -> dict[str, int]:
        return {name: (self.directory / name).stat().st_ino for name in os.listdir(self.directory)}

    def cut_power(self, rng: random.Random) -> None:
        """Replace the files with a random state that a power cut could leave.

        With probability 0.3, every unflushed change is lost. The resulting state is durable.
        """
        lose_all = rng.random() < 0.3
        names = dict(self._names)
        for operation in self._pending:
            if not lose_all and rng.random() < 0.5:
                operation(names)
        for inode, old in self._durable.items():
            new = self._content(inode)
            if not lose_all and new != old:
                # Pick a size between the old and new sizes. Each sector is old, new or zero-filled.
                min_size, max_size = sorted((len(old), len(new)))
                size = rng.choice([len(old), len(new), rng.randint(min_size, max_size)])
                mixed = bytearray(old[:size].ljust(size, b"\0"))
                for start in range(0, size, 512):
                    if rng.random() < 0.5:
                        mixed[start : start + 512] = new[start : min(size, start + 512)]
                old = bytes(mixed)
            (self._keep / str(inode)).write_bytes(old)  # Write in place to keep the inode.
            self._durable[inode] = old
        for name in os.listdir(self.directory):
            (self.directory / name).unlink()
        for name, inode in names.items():
            os.link(self._keep / str(inode), self.directory / name)
        self._names = names
        self._pending.clear()
