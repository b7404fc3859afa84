"""The judge of long runs finds each broken promise about leases and locks."""

from typing import Any

import pytest

from kvstore.checking.changes import Change
from tests.soak.watch_and_lock_judge import DATA, GUARDED, LOCKS, Judge, Read, Told, Turn

NAME = LOCKS[0]
FIRST, SECOND = NAME + b"/a", NAME + b"/b"
KEY, SAFE = DATA + b"1", GUARDED + NAME
CHANGES = [
    Change(2, FIRST, b"", 2, 1, 10),
    Change(3, SECOND, b"", 3, 1, 11),
    Change(4, SAFE, b"2:x", 4, 1),
    Change(5, FIRST, None),
    Change(6, SAFE, b"3:y", 4, 2),
    Change(7, KEY, b"z", 7, 1),
]
TOLD: dict[str, Any] = {
    "written": [Change(7, KEY, b"z")],
    "refused": {b"never"},
    "reads": [Read(1, KEY, None), Read(6, KEY, None), Read(7, KEY, b"z")],
    "turns": [Turn(2, NAME, FIRST, 2), Turn(5, NAME, SECOND, 3)],
    "lives_until_s": {10: 5.0, 11: 9.0},
    "gone_s": {10: 5.0},
}


def problems(changes: list[Change], **told: Any) -> list[str]:
    return list(Judge().judge(changes, Told(**TOLD | told)))


def test_nothing_is_wrong() -> None:
    assert problems(CHANGES) == []


@pytest.mark.parametrize(
    ("told", "words"),
    [
        ({"problems": ["two holders"]}, "two holders"),
        ({"written": [Change(6, KEY, b"z")]}, "was acknowledged and is lost"),
        ({"refused": {b"z"}}, "was refused, and applied at 7"),
        ({"reads": [Read(6, KEY, b"z")]}, "saw b'z'"),
        ({"reads": [Read(8, KEY, b"z")]}, "never came"),
        ({"turns": [Turn(4, NAME, SECOND, 3)]}, "was told to be the first at revision 4"),
        ({"turns": [Turn(2, NAME, FIRST, 2), Turn(5, NAME, SECOND, 2)]}, "twice with the token 2"),
        ({"gone_s": {10: 4.5}}, "the lease a ended 0.500 s early"),
    ],
)
def test_a_wrong_answer(told: dict[str, Any], words: str) -> None:
    assert words in problems(CHANGES, **told)[0]


def test_a_write_of_someone_who_has_lost_the_lock() -> None:
    late = CHANGES[4]._replace(value=b"2:y")
    assert "the holder 2 of b'locks/0' wrote" in problems([*CHANGES[:4], late, CHANGES[5]])[0]


def test_a_token_that_falls() -> None:
    judge = Judge()
    assert not list(judge.judge(CHANGES, Told()))
    after = [Change(8, SAFE, b"2:v", 4, 3)]
    assert "fell to 2" in list(judge.judge(after, Told()))[1]


def test_a_write_that_is_applied_twice() -> None:
    again = Change(8, KEY, b"z", 7, 2)
    assert problems([*CHANGES, again]) == [f"a write to {KEY!r} was applied at 7 and at 8"]
