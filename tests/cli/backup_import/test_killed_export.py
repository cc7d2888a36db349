"""An export that is killed while its pipe is full must end in the middle of an item."""

import os
import random

import pytest

from mpqueue.cli.commands.export import _Writer


def test_a_full_pipe_never_ends_between_items(seed: int) -> None:
    def export(writer: _Writer) -> None:
        while True:
            writer.write(b"x" * (5000 if rng.random() < 0.002 else rng.randrange(3, 30)) + b"}\n")

    rng = random.Random(seed)
    for _ in range(60):
        # A nonblocking write stops at the byte at which a blocking one would wait for the reader.
        reader, writer = os.pipe2(os.O_NONBLOCK)
        with pytest.raises(BlockingIOError), open(writer, "wb") as out:
            export(_Writer(out))
        with open(reader, "rb") as pipe:
            assert pipe.read()[-1:] == b"x"
