"""Prevent a second `__init__()` call from resetting an object that is in use."""

from __future__ import annotations

__all__ = ["require_uninitialized"]


def require_uninitialized(instance: object, attribute: str) -> None:
    """Raise TypeError if `instance` already has `attribute`, which its `__init__()` sets."""
    if attribute in vars(instance):
        name = type(instance).__name__
        raise TypeError(f"{name} is already initialized; create a new instance")
