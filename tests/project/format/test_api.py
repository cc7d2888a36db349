"""Check that the API is backward compatible with the snapshot of every release.

public_api.py writes the snapshots. Additions pass, while removals and incompatible changes fail.
"""

import json
from functools import cache
from typing import Any

import pytest

from public_api import FOLDER, describe

RELEASES = sorted(FOLDER.glob("*.json"))
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
NAMED = ("KEYWORD_ONLY", "POSITIONAL_OR_KEYWORD")


@cache
def current_api() -> dict[str, Any]:
    return describe()


def incompatibility(old: Any, new: Any) -> str:
    """Describe how changing `old` to `new` breaks callers, or return "" if it does not."""
    if old is None or new is None or isinstance(old, str):
        return "" if old == new or old is None else f"is {new} and was {old}"
    if not old or isinstance(old[0], str):  # exception bases, CLI arguments or option choices
        gone = [each for each in old if each not in new]
        return f"no longer has {gone}" if gone and new else ""
    known = {name: (place, kind, default) for place, (name, kind, default) in enumerate(new)}
    for place, (name, kind, default) in enumerate(old):
        if name not in known:
            return f"no longer accepts {name}"
        place_now, kind_now, default_now = known.pop(name)
        if kind in POSITIONAL and (place_now != place or kind_now not in POSITIONAL):
            return f"takes {name} at a different position"
        if kind in NAMED and kind_now not in NAMED:
            return f"no longer accepts {name} as a keyword"
        if default != default_now and default:
            return f"changed the default of {name} from {default} to {default_now or 'none'}"
    needed = [
        name for name, (_, kind, default) in known.items() if not default and "VAR" not in kind
    ]
    return f"needs {needed}" if needed else ""


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_api_is_compatible_with_each_release(release: Any) -> None:
    before = json.loads(release.read_text())
    assert len(before) > 500
    gone = [name for name in before if name not in current_api()]
    changed = {
        name: incompatibility(before[name], current_api()[name])
        for name in before
        if name in current_api()
    }
    assert (gone, {name: why for name, why in changed.items() if why}) == ([], {})


A = ["a", "POSITIONAL_OR_KEYWORD", ""]
B = ["b", "KEYWORD_ONLY", "None"]


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ([A], [A, B], ""),
        ([A], [["a", "POSITIONAL_OR_KEYWORD", "1"]], ""),
        ([A, B], [A], "no longer accepts b"),
        ([A], [["b", "POSITIONAL_OR_KEYWORD", ""]], "no longer accepts a"),
        ([A], [["c", "POSITIONAL_OR_KEYWORD", "1"], A], "a at a different position"),
        ([A], [["a", "POSITIONAL_ONLY", ""]], "as a keyword"),
        ([A], [["a", "KEYWORD_ONLY", ""]], "at a different position"),
        ([B], [["b", "KEYWORD_ONLY", "5"]], "changed the default"),
        ([A], [A, ["c", "KEYWORD_ONLY", ""]], "needs ['c']"),
        (["u32"], ["u32", "full"], ""),
        (["u32", "full"], ["u32"], "no longer has ['full']"),
        ("counter", "gauge", "was counter"),
    ],
)
def test_only_breaking_changes_are_reported(old: Any, new: Any, why: str) -> None:
    found = incompatibility(old, new)
    assert why in found
    assert bool(why) == bool(found)
