"""Import optional libraries and plugins."""

from importlib import import_module
from typing import Any


def library(module: str, extra: str, feature: str = "this codec") -> Any:
    """Import `module`, or raise an ImportError that suggests `pip install mpqueue[<extra>]`."""
    try:
        return import_module(module)
    except ImportError as error:
        raise ImportError(
            f"{feature} needs {module}, which cannot be imported ({error}): "
            f"pip install 'mpqueue[{extra}]'",
            name=module,
        ) from error


def load_plugin(group: str, name: str) -> Any:
    """Load an entry point, or return None if it is unknown. Raise ValueError if it is ambiguous."""
    from importlib.metadata import entry_points  # This module is slow to import.

    found = {point.value: point for point in entry_points(group=group, name=name)}
    if len(found) > 1:
        packages = ", ".join(
            f"{point.dist.name} ({target})" if point.dist else target
            for target, point in found.items()
        )
        raise ValueError(
            f"the {group} plugin {name!r} is registered by several packages: {packages}; "
            "uninstall all but one"
        )
    return next((point.load() for point in found.values()), None)
