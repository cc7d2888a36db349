"""The public API can be introspected at run time."""

import ast
import inspect
import pydoc
import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import get_type_hints
from unittest import mock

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
                    objects[f"{name}.{attribute}"] = member
    return objects


@pytest.mark.parametrize("module_name", MODULES)
def test_every_public_annotation_resolves(module_name: str) -> None:
    failures = []
    for name, member in _public_objects(module_name).items():
        value = getattr(member, "fget", member)
        # Skip constants, and methods that the standard library defines or generates.
        if callable(value) and str(getattr(value, "__module__", "")).startswith("mpqueue"):
            try:
                get_type_hints(value)
            except (AttributeError, NameError, TypeError) as error:
                failures.append(f"{name}: {error}")
    assert failures == []


def _undocumented(function: Callable[..., object]) -> list[str]:
    """Return the parameters, and "result", that the docstring fails to describe."""
    text = inspect.getdoc(function) or ""
    if re.search(r"See\s+`", text):  # The docstring refers to that of another method.
        return []
    signature = inspect.signature(function)
    missing = [
        name
        for name in signature.parameters
        if name != "self" and not re.search(rf"^ +(\w+, )*\**{name}(, \w+)*:", text, re.MULTILINE)
    ]
    has_result = not re.fullmatch(r"None|Coroutine\[.*None\]", str(signature.return_annotation))
    if has_result and not re.search(r"^(Return|Yield)|\A.* and return ", text, re.MULTILINE):
        missing.append("result")
    return missing


@pytest.mark.parametrize("module_name", MODULES)
def test_public_classes_can_be_mocked_and_shown_by_help(module_name: str) -> None:
    """Both operations evaluate annotations, and a mock also evaluates those of private methods."""
    for value in _public_objects(module_name).values():
        if inspect.isclass(value) and value.__module__.startswith("mpqueue"):
            mock.create_autospec(value)
            assert value.__name__ in pydoc.plain(pydoc.render_doc(value))


@pytest.mark.parametrize("module_name", MODULES)
def test_every_public_function_documents_its_arguments_and_result(module_name: str) -> None:
    assert not {
        name: missing
        for name, value in _public_objects(module_name).items()
        if inspect.isfunction(value)
        and value.__module__.startswith("mpqueue")
        and not name.endswith("__")
        and (missing := _undocumented(value))
    }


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
