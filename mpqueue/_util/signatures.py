"""Inspect the parameters of an application's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature that a call must match. Raise ValueError if there is none.

    For a decorated function, this is the signature of the wrapper. The original function's
    signature is not used, because the decorator may supply some of its arguments.
    """
    # Do not evaluate the annotations, which may use names that only a type checker imports.
    return inspect.signature(function, follow_wrapped=False, annotation_format=Format.STRING)
