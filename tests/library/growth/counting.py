"""Counts the function calls of a block, in all threads."""

import cProfile
from collections import Counter
from contextlib import contextmanager

from coordinator.storage import schema

FACTOR = 10
SLACK = 3
"""For logarithms, and for work that only begins at some size. A quadratic cost would need 10."""
NEGLIGIBLE = 0.02
"""The share of all calls below which a function may grow in any way."""


class Calls(Counter):
    """The number of calls of each function."""

    @contextmanager
    def counting(self):
        for cached in (schema._cached_kind_of, schema._cached_value_problem):  # only a small case would fit
            cached.cache_clear()
        with cProfile.Profile() as profile:
            yield
        for each in profile.getstats():
            self[getattr(each.code, "co_qualname", each.code)] += each.callcount


def check_linear(small: Calls, large: Calls) -> None:
    assert large.total() > 2 * small.total(), "the work does not depend on the size"
    growing = {
        name: (small[name], count)
        for name, count in large.items()
        if count > max(SLACK * FACTOR * small[name], NEGLIGIBLE * large.total())
    }
    assert not growing, growing
    assert large.total() < 1.25 * FACTOR * small.total()
