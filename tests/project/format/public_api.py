"""Write a snapshot of the public API to api/VERSION.json.

Run `python tests/project/format/public_api.py` before each release. Never change the snapshot of a
released version.
"""

import importlib
import inspect
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mpqueue
from mpqueue.cli import build_parser
from mpqueue.cli.support import exit_codes

FOLDER = Path(__file__).resolve().parent / "api"
MODULES = (
    "mpqueue",
    "mpqueue.aio",
    "mpqueue.codecs",
    "mpqueue.forward",
    "mpqueue.inbox",
    "mpqueue.logging",
    "mpqueue.metrics",
    "mpqueue.otel",
    "mpqueue.outbox",
    "mpqueue.pipeline",
    "mpqueue.reader",
    "mpqueue.stores",
)


def describe() -> dict[str, Any]:
    """Return the public names, signatures, exception bases, CLI options, metrics and exit codes."""
    found: dict[str, Any] = {}
    for module in MODULES:
        loaded = importlib.import_module(module)
        for name in loaded.__all__:
            found.update(_names(f"{module}.{name}", getattr(loaded, name)))
    for parser in build_parser().subcommands.values():
        found[parser.prog] = [action.metavar for action in parser._get_positional_actions()]
        for option in parser._get_optional_actions():
            for name in option.option_strings:
                found[f"{parser.prog} {name}"] = list(option.choices or ())
    for family in importlib.import_module("mpqueue.metrics").FAMILIES:
        found[f"metric {family.name}"] = family.kind
    found.update({f"exit code {codes}": None for codes, _ in exit_codes.DESCRIPTIONS})
    return dict(sorted(found.items()))


def _names(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if not inspect.isclass(value):
        yield name, _signature(value) if callable(value) else None
        return
    is_error = issubclass(value, BaseException)
    bases = [base for base in value.__mro__[1:-1] if is_error and base.__name__[0] != "_"]
    yield name, [f"{base.__module__}.{base.__name__}" for base in bases]
    if not is_error:
        yield f"{name}()", _signature(value)
    for member in dir(value):
        if member.startswith("_") or (is_error and member not in vars(value)):
            continue
        found = inspect.getattr_static(value, member)
        yield f"{name}.{member}", _signature(getattr(value, member)) if callable(found) else None
    for field in getattr(value, "__annotations__", ()):
        if not field.startswith("_"):
            yield f"{name}.{field}", None


def _signature(value: Any) -> list[list[str]] | None:
    """Return each parameter's name, kind and default, or None if no signature is available."""
    try:
        parameters = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return None
    return [[each.name, each.kind.name, _default(each)] for each in parameters]


def _default(parameter: inspect.Parameter) -> str:
    text = "" if parameter.default is parameter.empty else repr(parameter.default)
    return "..." if text.startswith("<") else text  # Such a repr can differ between runs.


def main() -> None:
    """Write the snapshot of the installed version."""
    path = FOLDER / f"{mpqueue.__version__}.json"
    lines = [f" {json.dumps(name)}: {json.dumps(value)}" for name, value in describe().items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    print(path, len(lines), "names")


if __name__ == "__main__":
    main()
