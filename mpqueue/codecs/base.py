"""The codec protocol and the base class of the built-in codecs."""

from collections.abc import Buffer, Mapping
from typing import Any, Protocol, Self


class Codec[T](Protocol):
    """The interface that ``Queue(path, codec=...)`` expects. Inheriting from it is optional.

    Both methods must be thread-safe. To pickle a `Queue`, its codec must be picklable.
    """

    @property
    def name(self) -> str:
        """The name of the stored format, in 1 to 31 printable ASCII characters."""

    def encode(self, value: T, /) -> Buffer:
        """Return the bytes to store for `value`.

        Raise an exception for a value that `decode` could not return. The put then propagates the
        exception and stores nothing.

        Args:
            value: The value that was passed to the put.
        """
        ...

    def decode(self, body: bytes, /) -> T:
        """Return the value stored in `body`, which must be treated as untrusted data.

        With ``consumer(views=True)``, `body` is a read-only memoryview. Raise an exception for
        invalid input. mpqueue then calls this method again, to rule out a transient error. If that
        call also fails, the application receives a `CodecError`, and the item stays in the queue. A
        MemoryError is always propagated unchanged.

        Args:
            body: The stored bytes of one item.
        """
        ...


class Base:
    """Implements pickling, equality and repr in terms of a codec's constructor arguments."""

    name: str
    """The name of the stored format, which the queue records."""

    # The __init__() of a built-in codec saves its normalized arguments in these two attributes.
    _arguments: tuple[Any, ...] = ()
    _init_keywords: Mapping[str, Any] = {}
    # An application's subclass may define an __init__() with other arguments. __new__() saves those
    # here, so that the codec can be pickled.
    _init_call: tuple[tuple[Any, ...], dict[str, Any]] | None = None

    def __new__(cls, /, *args: Any, **kwargs: Any) -> Self:
        """Create a codec. If the application defines __init__(), save its arguments for pickle."""
        self = super().__new__(cls)
        if cls.__new__ is not Base.__new__:
            # A subclass overrides __new__(), so `args` and `kwargs` may not be the constructor's
            # real arguments. Do not check or save them.
            return self

        # Reject unexpected arguments here. object.__init__() would normally do so, but it ignores
        # them in a class that defines __new__().
        if cls.__init__ is object.__init__ and (args or kwargs):
            raise TypeError(f"{cls.__name__}() takes no arguments")

        has_builtin_init = getattr(cls.__init__, "__module__", "").startswith("mpqueue.")
        if not has_builtin_init:
            # An ordinary assignment would fail if the subclass is a frozen dataclass.
            object.__setattr__(self, "_init_call", (args, kwargs))
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        args, kwargs = self._init_call or (self._arguments, self._init_keywords)
        return _construct, (type(self), args, kwargs)

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and self.__reduce__() == other.__reduce__()

    def __hash__(self) -> int:
        return hash((type(self), self.name))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(map(repr, self._arguments))})"


def _construct[T](cls: type[T], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> T:
    return cls(*args, **kwargs)
