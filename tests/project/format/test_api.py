"""What a released version offered, every later one offers: names, calls, options, metrics.

Method: compare what is installed with the snapshots that `public_api.py` wrote, one a release. What
is new needs no entry; what is gone or takes fewer calls fails here.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any

import pytest

from public_api import FOLDER, describe

RELEASES = sorted(FOLDER.glob("*.json"))
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
NAMED = ("KEYWORD_ONLY", "POSITIONAL_OR_KEYWORD")


@cache
def now() -> dict[str, Any]:
    return describe()


def broken(old: Any, new: Any) -> str:
    """Why what was written for `old` may fail with `new`; empty when it does not."""
    if old is None or new is None or isinstance(old, str):
        return "" if old == new or old is None else f"is {new} and was {old}"
    if not old or isinstance(old[0], str):  # bases, places, values of an option
        gone = [each for each in old if each not in new]
        return f"has no {gone} any more" if gone and new else ""
    known = {name: (place, kind, default) for place, (name, kind, default) in enumerate(new)}
    for place, (name, kind, default) in enumerate(old):
        if name not in known:
            return f"takes no {name} any more"
        place_now, kind_now, default_now = known.pop(name)
        if kind in POSITIONAL and (place_now != place or kind_now not in POSITIONAL):
            return f"takes {name} at another place"
        if kind in NAMED and kind_now not in NAMED:
            return f"does not take {name} by its name any more"
        if default != default_now and default:
            return f"has another default of {name}: {default_now or 'none'}, and had {default}"
    needed = [
        name for name, (_, kind, default) in known.items() if not default and "VAR" not in kind
    ]
    return f"needs {needed}" if needed else ""


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_what_was_released_still_works(release: Any) -> None:
    before = json.loads(release.read_text())
    assert len(before) > 500
    gone = [name for name in before if name not in now()]
    changed = {name: broken(before[name], now()[name]) for name in before if name in now()}
    assert (gone, {name: why for name, why in changed.items() if why}) == ([], {})


A = ["a", "POSITIONAL_OR_KEYWORD", ""]
B = ["b", "KEYWORD_ONLY", "None"]


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ([A], [A, B], ""),
        ([A], [["a", "POSITIONAL_OR_KEYWORD", "1"]], ""),
        ([A, B], [A], "takes no b"),
        ([A], [["b", "POSITIONAL_OR_KEYWORD", ""]], "takes no a"),
        ([A], [["c", "POSITIONAL_OR_KEYWORD", "1"], A], "a at another place"),
        ([A], [["a", "POSITIONAL_ONLY", ""]], "by its name"),
        ([A], [["a", "KEYWORD_ONLY", ""]], "at another place"),
        ([B], [["b", "KEYWORD_ONLY", "5"]], "another default"),
        ([A], [A, ["c", "KEYWORD_ONLY", ""]], "needs ['c']"),
        (["u32"], ["u32", "full"], ""),
        (["u32", "full"], ["u32"], "has no ['full']"),
        ("counter", "gauge", "was counter"),
    ],
)
def test_a_change_is_judged_by_the_calls_that_it_breaks(old: Any, new: Any, why: str) -> None:
    found = broken(old, new)
    assert why in found
    assert bool(why) == bool(found)
