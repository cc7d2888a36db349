"""Detect a `break` or `return` in `for row in batch.array`.

If such a loop ends early, the batch's `with` block must not ack the rows that were not processed.
The detection needs a subclass of ndarray, which some libraries reject. `ReservedArray.array`
therefore returns the subclass only in the header of a `for` loop, and a plain array elsewhere.
"""

import sys
from types import CodeType
from typing import Any

import numpy
from numpy.typing import NDArray

from mpqueue._native import BatchLoop


class _WatchedList(list[Any]):
    batch: object
    code: CodeType | None

    def __iter__(self) -> Any:
        rows = super().__iter__()
        return BatchLoop(self.batch, rows) if sys._getframe(1).f_code is self.code else rows


class _WatchedArray(numpy.ndarray):  # type: ignore[type-arg, unused-ignore]
    batch: object = None
    code: CodeType | None = None

    def __iter__(self) -> Any:
        rows = iter(numpy.asarray(self))
        # Watch only the loops in the function that read `batch.array`. A library function may end
        # its own loop early for a valid reason, such as finding the row that it searched for.
        return BatchLoop(self.batch, rows) if sys._getframe(1).f_code is self.code else rows

    def __getitem__(self, key: Any) -> Any:
        part = numpy.asarray(self)[key]
        return watch(part, self.batch, self.code) if isinstance(key, str) else part

    def tolist(self) -> Any:
        rows = _WatchedList(numpy.asarray(self).tolist())
        rows.batch, rows.code = self.batch, self.code
        return rows

    def __array_wrap__(self, array: Any, *_: Any) -> Any:
        """Make numpy operations on this array return a plain, unwatched array or scalar."""
        return numpy.asarray(array)[()]


def watch(array: NDArray[Any], batch: object, code: CodeType | None) -> NDArray[Any]:
    """Return a view of `array` that tells `batch` if a loop over it ends early.

    Only the loops in the function `code` are watched. A loop over one field, as in
    `for x in view["x"]`, is watched too.
    """
    view = array.view(_WatchedArray)
    view.batch, view.code = batch, code
    return view
