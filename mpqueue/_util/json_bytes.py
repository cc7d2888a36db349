"""Represent bytes in JSON."""

import base64


def text_or_base64(name: str, data: bytes) -> dict[str, str]:
    """Return `{name: text}` if `data` is valid UTF-8, or else `{name + "_base64": base64}`."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}
