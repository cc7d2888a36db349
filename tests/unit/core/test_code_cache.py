"""The cache for the bytecode checks, whose stale entries could let an unsafe ack through."""

import itertools

from mpqueue._checks.code_cache import code_cache


def test_a_result_is_computed_once_per_code_object_and_arguments():
    calls = itertools.count()
    cached = code_cache(lambda code, offset: next(calls))
    first, equal = (compile("1", "script", "eval") for _ in range(2))
    assert [cached(first, 0), cached(first, 2), cached(equal, 0), cached(first, 0)] == [0, 1, 2, 0]


def test_new_code_at_the_address_of_freed_code_gets_its_own_result():
    cached = code_cache(lambda code: code.co_names)
    for number in range(100):
        assert cached(compile(f"name{number}", "script", "eval")) == (f"name{number}",)
