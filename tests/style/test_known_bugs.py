"""Each bug in tests/raft/known-bugs.md has a test that cites its number, unless it cannot occur."""

import re

from tests.support import ROOT

PAGE = (ROOT / "tests/raft/known-bugs.md").read_text("utf-8")
_ITEM = re.compile(r"^(\d+)\. (.*(?:\n .*)*)", re.MULTILINE)
_NUMBERS = re.compile(
    r"\bknown (?:# )?bugs? (?:# )?((?:\d+(?: [a-d]\b)?(?:, and |, | and )?)+)", re.IGNORECASE
)


def numbers(text: str) -> set[int]:
    """Return the known bugs that a comment or docstring cites by number."""
    on_one_line = " ".join(text.split())
    return {int(digits) for found in _NUMBERS.findall(on_one_line) for digits in re.findall(r"\d+", found)}


def test_every_known_bug_has_a_test() -> None:
    bugs = {int(number): text for number, text in _ITEM.findall(PAGE)}
    files = [path for pattern in ("test_*.py", "*.txt") for path in (ROOT / "tests").rglob(pattern)]
    cited = {n for path in files if not path.samefile(__file__) for n in numbers(path.read_text("utf-8"))}

    assert cited and cited <= set(bugs)
    assert [
        number for number, text in bugs.items() if number not in cited and "Cannot occur" not in text
    ] == []


def test_the_ways_in_which_numbers_are_written() -> None:
    text = "Known bug 3. Known bugs 19, 20 and\n    45; (known bug 25 c), (known\n# bug 7,\n8), unknown bug 9"
    assert numbers(text) == {3, 7, 8, 19, 20, 25, 45}
