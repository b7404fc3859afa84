"""What the runs of a suite leave on disk, so that the next one can resume."""

import json
from pathlib import Path
from typing import Literal, NamedTuple


class Attempt(NamedTuple):
    commit: str
    seconds: float
    result: Literal["passed", "FAILED", "interrupted"]
    inputs: str = ""
    """A hash of the files that it ran with, if they are known."""


class Results:
    """The attempts at one suite since it last began anew, and the outcomes of its tests."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._attempts = directory / "attempts.json"
        self._tests = directory / "tests.tsv"

    def clear(self) -> None:
        self._attempts.unlink(missing_ok=True)
        self._tests.unlink(missing_ok=True)

    def attempts(self) -> list[Attempt]:
        return [Attempt(*each) for each in json.loads(_read(self._attempts) or "[]")]

    def has_passed(self) -> bool:
        return any(each.result == "passed" for each in self.attempts())

    def has_passed_with(self, inputs: str) -> bool:
        """Whether all its tests have passed with these very files."""
        return bool(inputs) and self.has_passed() and all(each.inputs == inputs for each in self.attempts())

    def save(self, attempts: list[Attempt]) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        self._attempts.write_text(json.dumps(attempts), "utf-8")

    def add_test(self, test: str, outcome: str, seconds: float) -> None:
        with self._tests.open("a", encoding="utf-8") as file:
            file.write(f"{outcome}\t{seconds:.2f}\t{test}\n")

    def outcomes(self) -> list[tuple[str, str]]:
        """Return the tests that have ended, each with "passed", "failed" or "skipped", the latest last."""
        rows = (line.split("\t", 2) for line in _read(self._tests).split("\n")[:-1])
        return [(test, outcome) for outcome, _, test in rows]


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8")
    except FileNotFoundError:
        return ""
