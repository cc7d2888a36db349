"""Unpack the golden images of tests/project/format and write the fuzzer's seed corpus.

Usage: python images.py DIRECTORY

The output goes to DIRECTORY/images and DIRECTORY/corpus.
"""

import random
import sys
import tarfile
from pathlib import Path

GOLDEN = Path(__file__).resolve().parents[2] / "project/format"
# An input selects one of at most 16 images. Those of format 1 exercise the upgrade.
PACKED = [*GOLDEN.glob("v2/*.tar.xz"), GOLDEN / "v1/delayed.tar.xz", GOLDEN / "v1/rolled.tar.xz"]
# 0x20 repair, 0x40 reboot, 0x80 open before editing, 0x10 leave held items in that open
FLAGS = (0x00, 0x20, 0x40, 0x60, 0x80, 0xC0, 0x90, 0xB0, 0xD0)
EDIT = 12
REGRESSIONS = (
    # The core once iterated over a loss of 2**60 items.
    "22c951d6aabac2b43b13f28105",
    "01c073ced71b0aa2e240815ae6",
    "40c00d387dd45ce301ffff99ab",
    # A held item with the sequence number 0 was mistaken for an unused entry.
    "0bc0ff01616eff01616e6f7468",
)


def unpack(target: Path) -> int:
    """Unpack each queue and dead-letter queue into its own directory, and return the count."""
    for packed in PACKED:
        name = f"{packed.name.partition('.')[0]}-{packed.parent.name}"
        with tarfile.open(packed) as tar:
            for member in tar.getmembers():
                source = tar.extractfile(member)
                inside = Path(member.name)
                if source is None or inside.parent.name == "corrupt":
                    continue
                folder = target / "-".join((name, *inside.parent.parts))
                folder.mkdir(parents=True, exist_ok=True)
                (folder / inside.name).write_bytes(source.read())
    return len(list(target.iterdir()))


def write_corpus(corpus: Path, images: int) -> None:
    """Write an unedited input and a random sample of the kinds of edit, for each image and mode."""
    inputs: dict[str, bytes] = {}
    choices = random.Random(1)
    for image in range(images):
        for flags in FLAGS:
            head = bytes([image | flags])
            inputs[f"whole-{image}-{flags}"] = head
            for kind in choices.sample(range(16), 7):
                edit = bytes([kind | 0xC0]) + choices.randbytes(EDIT - 1)
                inputs[f"edit-{image}-{flags}-{kind}"] = head + edit
    for number, found in enumerate(REGRESSIONS):
        inputs[f"found-{number}"] = bytes.fromhex(found)
    for number, (name, data) in enumerate(inputs.items()):
        half = corpus / str(number % 2)  # Two fuzzers run in parallel.
        half.mkdir(parents=True, exist_ok=True)
        (half / name).write_bytes(data)


if __name__ == "__main__":
    write_corpus(Path(sys.argv[1]) / "corpus", unpack(Path(sys.argv[1]) / "images"))
