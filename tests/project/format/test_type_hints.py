"""The public API can be introspected at run time."""

import ast
import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import get_type_hints

import pytest

import mpqueue
from public_api import MODULES


def _public_objects(module_name: str) -> dict[str, object]:
    module = import_module(module_name)
    objects = {name: getattr(module, name) for name in module.__all__}
    for name, value in list(objects.items()):
        if inspect.isclass(value):
            for attribute, member in inspect.getmembers(value):
                if not attribute.startswith("_") or attribute.endswith("__"):
                    objects[f"{name}.{attribute}"] = getattr(member, "fget", member)
    return objects


@pytest.mark.parametrize("module_name", [*MODULES, "mpqueue.reader"])
def test_every_public_annotation_resolves(module_name: str) -> None:
    failures = []
    for name, value in _public_objects(module_name).items():
        # Skip constants, and methods that the standard library defines or generates.
        if callable(value) and str(getattr(value, "__module__", "")).startswith("mpqueue"):
            try:
                get_type_hints(value)
            except (AttributeError, NameError, TypeError) as error:
                failures.append(f"{name}: {error}")
    assert failures == []


@pytest.mark.parametrize("module_name", [*MODULES, "mpqueue.reader"])
def test_every_public_function_documents_its_arguments(module_name: str) -> None:
    """A docstring must have an Args section or refer to another method's docstring."""
    assert not [
        name
        for name, value in _public_objects(module_name).items()
        if inspect.isfunction(value)
        and value.__module__.startswith("mpqueue")
        and not name.endswith("__")
        and set(inspect.signature(value).parameters) - {"self"}
        and not re.search(r"Args:|See\s+`", value.__doc__ or "")
    ]


def test_exported_classes_name_a_public_module() -> None:
    classes = filter(inspect.isclass, (getattr(mpqueue, name) for name in mpqueue.__all__))
    assert {each.__module__ for each in classes} == {"mpqueue", "mpqueue.exceptions"}


def test_the_stub_lists_the_lazy_exports() -> None:
    stub = ast.parse(Path(mpqueue.__file__).with_suffix(".pyi").read_text())
    assert {
        alias.name: node.module.removeprefix("mpqueue.")
        for node in stub.body
        if isinstance(node, ast.ImportFrom) and node.module.startswith("mpqueue._")
        for alias in node.names
    } == mpqueue._EXPORTS
