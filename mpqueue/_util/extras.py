"""Import the libraries that optional extras install."""

from importlib import import_module
from typing import Any


def library(module: str, extra: str, feature: str = "this codec") -> Any:
    """Import `module`, or raise an ImportError that names the extra that `feature` needs."""
    try:
        return import_module(module)
    except ImportError as error:
        raise ImportError(
            f"{feature} needs {module}, which cannot be imported ({error}): "
            f"pip install 'mpqueue[{extra}]'",
            name=module,
        ) from error
