"""A serializable read is stale only if it has missed a change to its own keys."""

import pytest

from kvstore.checking.history import Kv, Operation, Put, PutResult, Range, RangeResult
from kvstore.checking.revision_checker import stale_reads

OLD = Kv(b"a", b"1", 2, 2, 1, 0)


def answered(request, result, revision, call_ns, return_ns):
    return Operation(
        call_ns,
        call_ns,
        "",
        request,
        call_ns,
        return_ns=return_ns,
        outcome="ok",
        revision=revision,
        result=result,
    )


@pytest.mark.parametrize(
    ("key", "return_ns", "others", "is_stale"),
    [
        (b"a", 4, {}, True),
        (b"a", 6, {}, False),  # the write was concurrent
        (b"b", 4, {}, False),
        (b"b", 4, {3: {b"a": None}}, True),
    ],
)
def test_a_read_of_an_older_revision(key, return_ns, others, is_stale):
    first = answered(Put(b"a", b"1"), PutResult(), 2, 1, 2)
    second = answered(Put(key, b"2"), PutResult(), 4, 3, return_ns)
    read = answered(Range(b"a", serializable=True), RangeResult((OLD,)), 2, 5, 7)
    assert stale_reads([first, second, read], others) == [read] * is_stale
