"""Validate a backend's entry in the `TASKS` setting, without accessing the filesystem."""

import inspect
import os
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from mpqueue._core.queue import Queue
from mpqueue._model.options import Options, to_native
from mpqueue.codecs import registry
from mpqueue.exceptions import MpqueueError

NAME = re.compile(r"\w[\w.-]*")
NAME_RULE = "use letters, digits and underscores, and after the first character also '.' and '-'"
_KEYS = ("BACKEND", "LOCATION", "QUEUES", "OPTIONS")
_OPTIONS = inspect.signature(Queue.__init__).parameters.keys() - {"self", "path", "raw", "auto_ack"}


def require_types(alias: str, params: Mapping[str, Any]) -> None:
    """Raise ImproperlyConfigured if Django's base class would misread QUEUES or OPTIONS."""
    queues, options = params.get("QUEUES", []), params.get("OPTIONS", {})
    if (
        isinstance(queues, str)
        or not isinstance(queues, Collection)
        or not all(isinstance(name, str) for name in queues)
    ):
        raise ImproperlyConfigured(
            f"TASKS[{alias!r}]['QUEUES'] must be a list of names such as ['default'], "
            f"not {queues!r}"
        )
    if not isinstance(options, Mapping):
        raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS'] must be a dict, not {options!r}")


def errors(alias: str, params: Mapping[str, Any]) -> Iterator[checks.Error]:
    """Yield the mistakes in an entry that `require_types` has accepted."""
    entry = f"TASKS[{alias!r}]"
    location = params.get("LOCATION")
    # With a relative path, processes in different directories would use different queues.
    if not (isinstance(location, str | os.PathLike) and os.path.isabs(location)):
        text = f"{entry}['LOCATION'] must be an absolute path, not {location!r}"
        yield checks.Error(text, 'use a value such as BASE_DIR / "spool"', id="mpqueue.E001")
    for name in params.get("QUEUES", []):
        if not NAME.fullmatch(name):
            text = f"{entry}['QUEUES'] contains the invalid name {name!r}"
            yield checks.Error(text, NAME_RULE, id="mpqueue.E002")
    for name, value in params.get("OPTIONS", {}).items():
        if name not in _OPTIONS:
            text = f"{entry}['OPTIONS'] contains the unsupported option {name!r}"
            hint = (
                "use keyword arguments of mpqueue.Queue, such as capacity or max_attempts, but "
                "not path, raw or auto_ack"
            )
            yield checks.Error(text, hint, id="mpqueue.E003")
        elif problem := _value_problem(name, value):
            text = f"{entry}['OPTIONS'][{name!r}] is invalid"
            yield checks.Error(text, problem, id="mpqueue.E004")
    for key in params:
        if key not in _KEYS:
            text = f"{entry} contains the unknown key {key!r}"
            yield checks.Error(text, f"use only {', '.join(_KEYS)}", id="mpqueue.E005")


def _value_problem(name: str, value: Any) -> str | None:
    try:
        if name == "codec":
            # The bytes and numpy codecs cannot encode a task. A queue's codec cannot be changed
            # later, so a queue created with one of them could never be used.
            if value is None or re.split("[+:]", registry.name_of(value))[0] in ("bytes", "numpy"):
                return f'the codec {value!r} cannot encode a task; omit the option to use "json"'
            registry.check(value)
        elif name in Options.__annotations__ and value is not None:
            to_native({name: value})
    except (ImportError, MpqueueError, TypeError, ValueError) as error:
        return str(error)
    return None
