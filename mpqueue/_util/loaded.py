"""Look up the objects of optional libraries without importing those libraries.

An application can have an instance of a class only if it has imported that class's module.
"""

import sys
from typing import Any


def loaded(name: str) -> Any:
    """Return the object with a name such as "gevent.Timeout", or None if it is not imported."""
    module, _, attribute = name.rpartition(".")
    return getattr(sys.modules.get(module), attribute, None)


def loaded_classes(*names: str) -> tuple[type[Any], ...]:
    """Return those of the named classes that are imported, for isinstance() or issubclass()."""
    # An application's tests may have replaced a class or its module with a mock.
    return tuple(each for each in map(loaded, names) if isinstance(each, type))
