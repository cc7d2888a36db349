"""The built-in dict types."""

import builtins
from typing import Any

# Python 3.15 adds frozendict, which is not a subclass of dict.
DICTS: tuple[type[dict[Any, Any]], ...] = (
    (dict, builtins.frozendict) if hasattr(builtins, "frozendict") else (dict,)
)
