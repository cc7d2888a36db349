"""Bytes as JSON: as text, or under another name where they are no UTF-8."""

from __future__ import annotations

import base64


def text_or_base64(name: str, data: bytes) -> dict[str, str]:
    """The field of an object that has these bytes: NAME, or NAME_base64."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}
