"""Convert the durations that callers pass to plain numbers."""


def as_seconds(value: float) -> float:
    """Return a duration as a built-in number, which can be added to the time of a clock.

    The sum of a float and a `numpy.float32` is a float32, which is too imprecise for a time.
    """
    if type(value) in (int, float):
        return value
    # float() would parse a string, and ignore the unit of a timedelta64.
    kind = getattr(getattr(value, "dtype", None), "kind", None)
    if kind in ("m", "M") or isinstance(value, str | bytes):
        raise TypeError(f"{value!r} is not a number of seconds; pass an int or a float")
    return float(value)
