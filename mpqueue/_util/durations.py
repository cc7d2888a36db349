"""Convert the durations that callers pass to plain numbers."""

import math

MIN_POLL_S = 0.01  # The shortest polling interval. A much shorter one would keep a CPU core busy.


def as_seconds(value: float) -> float:
    """Return a duration as a built-in number, which can be added to the time of a clock.

    A caller may pass a `numpy.float32`, for example. Adding that to `time.time()` would give a
    float32, which is too imprecise for a timestamp.
    """
    if type(value) in (int, float):
        return value
    # float() would parse a string, and ignore the unit of a timedelta64.
    kind = getattr(getattr(value, "dtype", None), "kind", None)
    if kind in ("m", "M") or isinstance(value, str | bytes):
        raise TypeError(f"{value!r} is not a number of seconds; pass an int or a float")
    return float(value)


def polling_interval(seconds: float, maximum: float = math.inf) -> float:
    """Validate the interval of a polling loop, and return it, rounded up to MIN_POLL_S if smaller.

    Raise ValueError unless `seconds` is from 0 to `maximum`.
    """
    if not seconds >= 0:
        raise ValueError(f"interval must be at least 0 seconds, not {seconds}")
    if seconds > maximum:
        raise ValueError(f"interval must be at most {maximum:g} seconds, not {seconds}")
    return max(as_seconds(seconds), MIN_POLL_S)
