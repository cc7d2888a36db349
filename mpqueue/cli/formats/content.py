"""Tell text from binary data."""

import re

# Control characters that do not occur in text.
_CONTROL = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f]")


def format_of(body: bytes | memoryview) -> str | None:
    """Return "lines" for UTF-8 text, "raw" for clearly binary data, and otherwise None.

    Text has no character that matches _CONTROL. Binary data is invalid UTF-8 with a NUL byte.
    """
    try:
        return None if _CONTROL.search(str(body, "utf-8")) else "lines"
    except UnicodeDecodeError:
        return "raw" if b"\0" in bytes(body) else None
