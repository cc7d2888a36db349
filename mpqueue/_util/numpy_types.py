"""Types of numpy values. The annotations are Any at run time, because numpy is slow to load."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from numpy.typing import DTypeLike, NDArray

    Array = NDArray[Any]
else:
    Array = DTypeLike = Any

__all__ = ["Array", "DTypeLike", "require_array"]


def require_array(value: object, user: str) -> None:
    """Raise TypeError unless `value` is a numpy array without a mask.

    `user` names the caller in the error message, for example "put_array()".
    """
    import numpy

    if isinstance(value, numpy.ma.MaskedArray):
        wanted = "a numpy array without a mask"
        remedy = "replace the masked values with filled(), or keep the mask with toflex()"
    elif not isinstance(value, numpy.ndarray):
        wanted, remedy = "a numpy array", "convert it with numpy.asarray()"
    else:
        return
    kind = type(value).__name__
    raise TypeError(f"{user} needs {wanted}, not {kind}; {remedy}")
