"""Compute a fingerprint of the encoded structure of a msgspec type.

The fingerprint covers everything that decoding validates: types, encoded field names, required
fields, tags, enum values and constraints. It ignores class names, defaults, descriptions and the
order of named fields. Unset attributes are also ignored, so the fingerprint does not change when a
later version of msgspec adds an attribute.
"""

from collections.abc import Iterator
from typing import Any

DIGITS = 12
"""The number of hex digits in a fingerprint.

A codec name has at most 31 characters, and the longest one is "msgpack:<fingerprint>+zstd+aes".
"""


def fingerprint(type: Any) -> str:
    """Return a hex hash of a type's structure. Raise TypeError if msgspec rejects the type."""
    from hashlib import blake2b

    import msgspec.inspect

    shape = _shape(msgspec.inspect.type_info(type), ())
    return blake2b(repr(shape).encode(), digest_size=DIGITS // 2).hexdigest()


def has_loose_equality(type: Any) -> bool:
    """Return whether `==` can miss a difference between two values of this type.

    This is assumed if the type contains a named tuple, an enum, a dataclass or a struct with its
    own `__eq__`. Named tuples and some enums ignore their class in comparisons, and a dataclass or
    a custom `__eq__` can ignore fields.
    """
    from msgspec import Struct
    from msgspec.inspect import DataclassType, EnumType, NamedTupleType, StructType, type_info

    root = type_info(type)
    return any(
        isinstance(node, NamedTupleType | EnumType | DataclassType)
        or (isinstance(node, StructType) and node.cls.__eq__ is not Struct.__eq__)
        for node in _nodes(root)
    )


def time_fields(type: Any) -> dict[Any, list[str]] | None:
    """Map each non-generic struct in a type to its fields that can contain a `datetime.time`.

    Return None if no part of the type is a `datetime.time`.
    """
    from msgspec.inspect import StructType, TimeType, type_info

    def has_time(root: Any) -> bool:
        return any(isinstance(node, TimeType) for node in _nodes(root))

    if not has_time(root := type_info(type)):
        return None
    return {
        node.cls: [field.name for field in node.fields if has_time(field.type)]
        for node in _nodes(root)
        if isinstance(node, StructType) and not hasattr(node.cls, "__parameters__")
    }


def _nodes(root: Any) -> Iterator[Any]:
    """Yield each part of a `msgspec.inspect` type once, even if the type is recursive."""
    from msgspec import Struct

    pending, seen = [root], set()
    while pending:
        if id(node := pending.pop()) not in seen:
            seen.add(id(node))
            yield node
            names = node.__struct_fields__ if isinstance(node, Struct) else ()
            pending += node if isinstance(node, tuple) else [getattr(node, name) for name in names]


def _shape(node: Any, above: tuple[int, ...]) -> object:
    """Describe a type as nested tuples. `above` has the id() of each enclosing node."""
    if id(node) in above:
        return "above", len(above) - above.index(id(node))
    kind = type(node).__name__
    if kind == "Metadata":
        return _shape(node.type, above)
    inside = (*above, id(node))
    if kind == "EnumType":
        return kind, sorted((member.value for member in node.cls), key=repr)
    if kind == "CustomType":
        return kind, f"{node.cls.__module__}.{node.cls.__qualname__}"
    if kind == "UnionType":
        return kind, sorted((_shape(each, inside) for each in node.types), key=repr)
    shape: list[object] = [kind]
    for name in node.__struct_fields__:
        value = getattr(node, name)
        if name == "fields":
            fields = [(f.encode_name, f.required, _shape(f.type, inside)) for f in value]
            by_place = kind == "NamedTupleType" or getattr(node, "array_like", False)
            shape.append(fields if by_place else sorted(fields, key=repr))
        elif name != "cls" and value is not None and value is not False:
            shape.append((name, _value(value, inside)))
    return tuple(shape)


def _value(value: Any, inside: tuple[int, ...]) -> object:
    if hasattr(value, "__struct_fields__"):
        return _shape(value, inside)
    if isinstance(value, tuple):
        return tuple(_value(each, inside) for each in value)
    return value
