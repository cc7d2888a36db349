"""Annotations for numpy values. They resolve to Any at run time, because numpy is slow to load."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from numpy.typing import DTypeLike, NDArray

    Array = NDArray[Any]
else:
    Array = DTypeLike = Any

__all__ = ["Array", "DTypeLike"]
