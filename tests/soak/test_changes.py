"""The checks of watches, leases and locks find each error that they look for."""

import pytest

from kvstore.checking.changes import Change
from tests.soak.changes import Past, by_revision, difference

PUT_A = Change(2, b"a", b"1", 2, 1)
PUT_B = Change(3, b"b", b"2", 3, 1)
AGAIN = Change(4, b"a", b"3", 2, 2)
GONE = Change(5, b"a", None)
HISTORY = [PUT_A, PUT_B, AGAIN, GONE]

LEASED = [Change(2, b"l/1", b"", 2, 1, 7), Change(3, b"l/2", b"", 3, 1, 7)]


def problems(*changes: Change) -> list[str]:
    past = Past(leased=b"l/")
    return [problem for group in by_revision(changes) for problem in past.follow(group)]


def test_a_correct_past() -> None:
    assert problems(*HISTORY) == []
    assert problems(*LEASED, Change(4, b"l/1", None), Change(4, b"l/2", None)) == []


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ([PUT_A, AGAIN], "came after 2"),
        ([PUT_A, PUT_B, PUT_B], "changes a key twice"),
        ([PUT_A, PUT_B, PUT_A], "came after 3"),
        ([PUT_A, AGAIN._replace(revision=3, version=3)], "should be version 2"),
        ([PUT_A, PUT_B, GONE._replace(revision=4, key=b"c")], "not there"),
        ([*LEASED, Change(4, b"l/1", None)], "outlived"),
        (
            [*LEASED, Change(4, b"l/1", None), Change(4, b"l/2", None), Change(5, b"x", b"", 5, 1, 7)],
            "a lease that has ended",
        ),
    ],
)
def test_what_cannot_have_happened(changes: list[Change], words: str) -> None:
    assert words in problems(*changes)[0]


@pytest.mark.parametrize(
    ("told", "words"),
    [
        (HISTORY, None),
        (HISTORY[1:], "the put of b'a' at 2 is lost"),
        (HISTORY[:-1], "the delete of b'a' at 5 is lost"),
        ([PUT_A, PUT_A, *HISTORY[1:]], "the put of b'a' at 2 came twice"),
        ([*HISTORY, GONE], "the delete of b'a' at 5 came twice"),
        ([PUT_B, PUT_A, AGAIN, GONE], "the put of b'b' at 3 came before the put of b'a' at 2"),
        ([*HISTORY, PUT_A._replace(revision=6)], "the put of b'a' at 6 never happened"),
    ],
)
def test_how_a_watch_differs(told: list[Change], words: str | None) -> None:
    assert difference(told, HISTORY) == words


def test_the_first_candidate() -> None:
    past = Past()
    assert past.first(b"a") is None
    for number, key in enumerate((b"ab/0", b"a/2", b"a/1"), 2):
        assert not list(past.follow([Change(number, key, b"", number, 1)]))
    first = past.first(b"a")
    assert first is not None and first.key == b"a/2"
