"""Search a process's heap for the instances of certain classes.

The search finds only objects that the garbage collector tracks and that gc.freeze() has not frozen.
"""

import gc
import sysconfig
import weakref
from collections.abc import Callable
from typing import Any

_FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))


def find_instances(wanted: Callable[[type], bool], objects: list[Any] | None = None) -> list[Any]:
    """Return the objects for whose class `wanted` returns true. By default, search all objects."""
    objects = gc.get_objects() if objects is None else objects
    try:
        chosen = set(filter(wanted, set(map(type, objects))))
    except Exception:
        # A metaclass has made some class unhashable. Fall back to comparing the classes by id(),
        # which is much slower.
        kinds = {id(type(each)): type(each) for each in objects}
        ids = {key for key, kind in kinds.items() if wanted(kind)}
        return [each for each in objects if id(type(each)) in ids]
    return [each for each in objects if type(each) in chosen]


class NewObjects:
    """Lists new objects without visiting the rest of the heap, which can take seconds.

    An object stays in the garbage collector's young generations until a collection moves it to the
    oldest one. Unless such a collection has run, all new objects are therefore still young.
    """

    def __init__(self) -> None:
        self._collections: list[int] = []
        # gc.freeze() empties the young generations without a collection. It then removes this
        # object from them too.
        self._marker: list[None] = []

    def take(self) -> list[Any]:
        """Return every object that was created since the last call, and possibly older ones."""
        previous, self._collections = self._collections, _count_collections()
        marker, self._marker = self._marker, []
        if is_generational():
            # List generation 0 first, because a collection can move its objects to generation 1.
            young = gc.get_objects(0) + gc.get_objects(1)
            if _count_collections() == previous and id(marker) in map(id, young):
                return young
        return gc.get_objects()


class RepeatedSearch:
    """Finds the instances of certain classes repeatedly, and visits old objects only if necessary.

    A search changes the reference count of each object that it visits. After a fork, the kernel
    must copy every page that is modified in this way.
    """

    def __init__(self, wanted: Callable[[type], bool]) -> None:
        self._wanted, self._new_objects = wanted, NewObjects()
        self._found: list[weakref.ref[Any]] = []

    def find(self) -> list[Any]:
        """Return all objects for whose class `wanted` returns true."""
        known = [each for reference in self._found if (each := reference()) is not None]
        new = find_instances(self._wanted, self._new_objects.take())
        found = list({id(each): each for each in known + new}.values())
        try:
            self._found = list(map(weakref.ref, found))
        except TypeError:  # An object does not support weak references, so search all next time.
            self._found, self._new_objects = [], NewObjects()
        return found


def is_generational() -> bool:
    """Return whether objects change generation only in collections that gc.get_stats() counts.

    That is not true of the incremental collector in early releases of Python 3.14, whose third
    threshold is always 0. Free-threaded Python has no generations.
    """
    return not _FREE_THREADED and gc.get_threshold()[2] > 0


def _count_collections() -> list[int]:
    """Count the collections that move objects to the oldest generation."""
    return [each["collections"] for each in gc.get_stats()[1:]]
