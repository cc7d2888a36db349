"""A dict that has several values for a key is stored completely or refused."""

from collections import Counter, OrderedDict, defaultdict
from typing import Any

import pytest
from werkzeug.datastructures import CombinedMultiDict, ImmutableMultiDict, MultiDict

from mpqueue.codecs import Json, Msgpack, Msgspec

PAIRS = [("name", "x"), ("tag", "1"), ("tag", "2")]


class QueryDict(dict[str, list[str]]):
    """Like Django's class, this one shows the last value of each key."""

    def getlist(self, key: str) -> list[str]:
        return self[key]

    def items(self) -> Any:
        return ((key, self[key][-1]) for key in self)


class Settings(dict[str, str]):
    def getlist(self, key: str) -> list[str]:
        return self[key].split(",")


class Sections(dict[str, str]):
    def getlist(self, section: str, key: str) -> list[str]:
        raise NotImplementedError


@pytest.mark.parametrize("codec", [Json, Msgpack])
@pytest.mark.parametrize(
    "form",
    [ImmutableMultiDict(PAIRS), CombinedMultiDict([MultiDict(PAIRS)]), QueryDict(tag=["1", "2"])],
)
def test_several_values_are_refused_at_any_depth(codec: Any, form: Any) -> None:
    for value in form, {"form": form}, [(1, OrderedDict(form=form))]:
        with pytest.raises(ValueError, match=r"one of the 2 values.*'tag'.*lists\(\)"):
            codec().encode(value)


@pytest.mark.parametrize("codec", [Json, Msgpack])
@pytest.mark.parametrize(
    "value",
    [
        MultiDict(PAIRS[:2]),
        OrderedDict(a=[1, 2]),
        defaultdict(list, a=[1, 2]),
        Counter("aab"),
        Settings(a="1,2"),
        Sections(a="1"),
    ],
)
def test_other_dict_subclasses_are_stored(codec: Any, value: Any) -> None:
    assert codec().decode(codec().encode((value,))) == [dict(value.items())]


@pytest.mark.parametrize("codec", [Json(), Msgspec(Any), Msgspec(Any, "msgpack")])
def test_a_view_of_other_dicts_is_not_stored_as_empty(codec: Any) -> None:
    values = CombinedMultiDict([MultiDict(PAIRS[:1])])  # The type of Flask's `request.values`.
    for value in values, {"form": values}:
        with pytest.raises(ValueError, match="empty dict"):
            codec.encode(value)
    assert codec.decode(codec.encode(CombinedMultiDict([]))) == {}
