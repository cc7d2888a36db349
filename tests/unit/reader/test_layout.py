"""Check that the Python layout tables match layout.h and docs/reference/format.md.

A generated C program prints each structure size, field offset and constant for comparison.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from mpqueue._model import layout, mark
from mpqueue._model.options import DURABILITIES

NATIVE = Path(__file__).resolve().parents[3] / "mpqueue" / "native"
CONSTANTS = {
    "MPQ_FORMAT_VERSION": layout.FORMAT_VERSION,
    "MPQ_PAGE": layout.PAGE,
    "MPQ_LINE": layout.LINE,
    "MPQ_META_MAGIC": layout.META_MAGIC,
    "MPQ_CONTROL_MAGIC": layout.CONTROL_MAGIC,
    "MPQ_CURSOR_MAGIC": layout.CURSOR_MAGIC,
    "MPQ_SEGMENT_MAGIC": layout.SEGMENT_MAGIC,
    "MPQ_ROLL_MAGIC": layout.ROLL_MAGIC,
    "MPQ_BYTE_OPEN": layout.BYTE_OPEN,
    "MPQ_BYTE_MEMBERS": layout.BYTE_MEMBERS,
    "MPQ_INCARNATION_MAX": layout.INCARNATION_MAX,
    "MPQ_BYTE_VIEWS": layout.BYTE_VIEWS,
    "MPQ_FREE": layout.FREE,
    "MPQ_CLAIMED": layout.CLAIMED,
    "MPQ_READY": layout.READY,
    "MPQ_GAP": layout.GAP,
    "MPQ_PAD": layout.PAD,
    "MPQ_MARK_DELAYED": layout.MARK_DELAYED,
    "MPQ_MARK_HELD": layout.MARK_HELD,
    "MPQ_MARK_RESOLVED": layout.MARK_RESOLVED,
    "MPQ_MARK_DUE_SHIFT": layout.MARK_DUE_SHIFT,
    "MPQ_FLAG_DELAYED": layout.FLAG_DELAYED,
    "MPQ_FRAME_ALIGN": layout.FRAME_ALIGN,
    "MPQ_FRAME_HEADER": layout.FRAME_HEADER,
    "MPQ_FLAG_PAD": layout.FLAG_PAD,
    "MPQ_FLAG_BATCH": layout.FLAG_BATCH,
    "MPQ_FLAG_BATCH_FIRST": layout.FLAG_BATCH_FIRST,
    "MPQ_FLAG_BATCH_LAST": layout.FLAG_BATCH_LAST,
    "MPQ_SEED_GENERATION": layout.SEED_GENERATION,
    "MPQ_SEED_OFFSET": layout.SEED_OFFSET,
    "MPQ_SEED_SEQ": layout.SEED_SEQ,
    "MPQ_EXT_NOT_BEFORE": layout.EXT_NOT_BEFORE,
    "MPQ_EXT_ATTEMPTS": layout.EXT_ATTEMPTS,
    "MPQ_EXT_ORIGIN": layout.EXT_ORIGIN,
    "MPQ_EXT_KEY": layout.EXT_KEY,
    "MPQ_EXT_HEADERS": layout.EXT_HEADERS,
    "MPQ_EXT_CONTENT_TYPE": layout.EXT_CONTENT_TYPE,
    "MPQ_EXT_CODEC": layout.EXT_CODEC,
    "MPQ_EXT_REASON": layout.EXT_REASON,
    "MPQ_EXT_REDRIVEN": layout.EXT_REDRIVEN,
    "MPQ_EXT_HISTORY": layout.EXT_HISTORY,
    "MPQ_SEGMENT_HEADER_A": layout.SEGMENT_HEADER_A,
    "MPQ_SEGMENT_HEADER_B": layout.SEGMENT_HEADER_B,
    "MPQ_SEGMENT_BACKUP_TAG": layout.SEGMENT_BACKUP_TAG,
    "MPQ_SEGMENT_ROLL_A": layout.SEGMENT_ROLL_A,
    "MPQ_SEGMENT_ROLL_B": layout.SEGMENT_ROLL_B,
    "MPQ_SEGMENT_WATERMARK_A": layout.SEGMENT_WATERMARK_A,
    "MPQ_SEGMENT_WATERMARK_B": layout.SEGMENT_WATERMARK_B,
    "MPQ_SEGMENT_SUCCESSOR": layout.SEGMENT_SUCCESSOR,
    "MPQ_SEGMENT_FIRST": layout.SEGMENT_FIRST,
    "MPQ_POSITION_BITS": layout.POSITION_BITS,
    "MPQ_MAX_PREVIOUS_UUIDS": layout.MAX_PREVIOUS_UUIDS,
    "MPQ_CURSOR_HEADER": layout.CURSOR_HEADER,
    "MPQ_CURSOR_ATTEMPTS": layout.CURSOR_ATTEMPTS,
    "MPQ_RING": layout.RING,
    "MPQ_RING_EMPTY": layout.RING_EMPTY,
    "MPQ_RING_PREPARING": layout.RING_PREPARING,
    "MPQ_RING_PREPARED": layout.RING_PREPARED,
    "MPQ_RING_KEPT": layout.RING_KEPT,
    "MPQ_ROLE_PRODUCER": layout.ROLE_PRODUCER,
    "MPQ_ROLE_CONSUMER": layout.ROLE_CONSUMER,
    "MPQ_DURABILITY_NONE": DURABILITIES.index("none"),
    "MPQ_DURABILITY_INTERVAL": DURABILITIES.index("interval"),
    "MPQ_DURABILITY_GROUP": DURABILITIES.index("group"),
    "MPQ_DURABILITY_SYNC": DURABILITIES.index("sync"),
    "MPQ_STAGE_SEGMENT": layout.STAGE_NAMES.index("segment"),
    "MPQ_STAGE_CURSOR": layout.STAGE_NAMES.index("cursor"),
    "MPQ_STAGE_META": layout.STAGE_NAMES.index("meta"),
    "MPQ_STAGE_DIRECTORY": layout.STAGE_NAMES.index("directory"),
    "MPQ_FRAME_EXTENT(8, 1)": layout.frame_extent(8, 1),
    "MPQ_FRAME_EXTENT(0, 16)": layout.frame_extent(0, 16),
    "MPQ_POSITION(77, 4128)": layout.position(77, 4128),
    "MPQ_CURSOR_SLOT_BYTES(32768)": layout.cursor_slot_bytes(32768),
    "MPQ_CURSOR_SLOT_BYTES(64)": layout.cursor_slot_bytes(64),
    "MPQ_CONTROL_MEMBERS": -(-layout.CONTROL.size // layout.PAGE) * layout.PAGE,
}


def test_offsets_sizes_and_constants_match_the_c_header(tmp_path: Path) -> None:
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None or not NATIVE.exists():
        pytest.skip("needs a C compiler and a source tree")
    lines = ["#include <stdio.h>", '#include "include/layout.h"', "int main(void) {"]
    expected: list[str] = []
    for table in (each for each in vars(layout).values() if isinstance(each, layout.Layout)):
        lines.append(f'printf("%zu\\n", sizeof(struct {table.name}));')
        expected.append(f"{table.name} {table.size}")
        for field in table.fields.values():
            place = f"offsetof(struct {table.name}, {field.name})"
            size = f"sizeof(((struct {table.name} *)0)->{field.name})"
            lines.append(f'printf("%zu+%zu\\n", {place}, {size});')
            expected.append(f"{table.name}.{field.name} {field.offset}+{field.size}")
    for name, value in CONSTANTS.items():
        lines.append(f'printf("%llu\\n", (unsigned long long)({name}));')
        expected.append(f"{name} {value}")
    lines.append("return 0; }")
    source = tmp_path / "print.c"
    source.write_text("\n".join(lines))
    program = tmp_path / "print"
    subprocess.run(
        [compiler, "-std=c23", f"-I{NATIVE}", str(source), "-o", str(program)], check=True
    )
    printed = subprocess.run([program], check=True, capture_output=True, text=True).stdout.split()
    actual = [
        f"{text.rsplit(' ', 1)[0]} {value}" for text, value in zip(expected, printed, strict=True)
    ]
    assert actual == expected


def test_state_code_tolerates_one_flipped_bit() -> None:
    for code in (*layout.CODES, *layout.MARKS):
        expected = (layout.READY, code) if code in layout.MARKS else (code, 0)
        for byte in (code, *(code ^ 1 << bit for bit in range(8))):
            assert (layout.CODE_OF_BYTE[byte], mark.CODE_OF_BYTE[byte]) == expected


def test_positions_round_trip_and_order() -> None:
    assert layout.position_parts(layout.position(3, 16384)) == (3, 16384)
    assert layout.position(3, (1 << 30) - 32) < layout.position(4, 0)


PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference/format.md"
UNITS = {"u64": 8, "u32": 4, "u16": 2, "bytes": 1, "entries": layout.ENCRYPTION_KEY.size}
OTHER_WORDS = {"window": "bitmap", "magic": "MPQ-", "encryption_key_count": "keys in use"}


def _rows(section: str) -> list[tuple[int, int, str]]:
    """Return the offset, size and description in each table row of a documentation section."""
    text = PAGE.read_text().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    found = []
    for offset, kind, words in re.findall(r"^\| (\d+) \| ([^|]+) \| (.*) \|$", text, re.MULTILINE):
        size = 0
        for count, unit in re.findall(r"(\d+ )?(u\d+|bytes|entries)\b", kind):
            size += int(count or 1) * UNITS[unit]
        found.append((int(offset), size, words))
    return found


@pytest.mark.parametrize(
    ("section", "table"),
    [("Frame", layout.FRAME), ("meta", layout.META_SLOT), ("cursor", layout.CURSOR_SLOT)],
)
def test_format_doc_names_every_field_at_its_offset(section: str, table: layout.Layout) -> None:
    # Exclude the encrypted payload table that follows the frame table.
    rows = _rows(section)[: len(table.fields)]
    missing = []
    for field in table.fields.values():
        if field.name.startswith("reserved"):
            continue
        word = OTHER_WORDS.get(field.name, field.name.split("_")[0].rstrip("s"))
        if not any(
            offset <= field.offset and field.offset + field.size <= offset + size and word in words
            for offset, size, words in rows
        ):
            missing.append(f"{field.offset}: {field.name}")
    assert not missing
    known = [(f.offset, f.offset + f.size) for f in table.fields.values()]
    for offset, size, words in rows:
        assert offset in dict(known), words
        assert offset + size in {end for _, end in known}, words


def test_format_doc_lists_the_options_in_their_order() -> None:
    text = PAGE.read_text().partition("\nOptions, from offset 112: ")[2].partition("\n\n")[0]
    wanted = [name for name in layout.OPTIONS.fields if not name.startswith("reserved")]
    assert [word for word in re.findall(r"\w+", text) if word in wanted] == wanted


def test_format_doc_names_the_types_of_extension_entries() -> None:
    rows = dict(re.findall(r"^\| (\d+) ([a-z ]+) \|", PAGE.read_text(), re.MULTILINE))
    for name, number in vars(layout).items():
        if name.startswith("EXT_"):
            assert name.removeprefix("EXT_").lower().replace("_", " ") in rows[str(number)]
