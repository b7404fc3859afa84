"""Collects verdicts, groups them by cause, and prints the progress and the final report."""

import os
import sys
import textwrap
from bisect import insort
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from .._protocol.holds import DIFFERS
from .._text.printable import one_line
from .._text.progress import ProgressLine
from .verdicts import Kind, Verdict

EXAMPLES_MAX: Final = 3
"""The number of ids shown per group in the table. The JSON output lists all of them."""

_LABELS: Final[Mapping[Kind, str]] = {
    "would_halt": "would halt",
    "unchecked": "not checked",
    "at_risk": "at risk",
    "halted": "already halted",
    "passed": "passed",
}
"""The label of each verdict, in the order of the output."""


class _Group(NamedTuple):
    """Workflows with the same cause at the same line."""

    function: str
    verdict: Verdict
    """The verdict for the workflow with the lowest id."""
    ids: list[str]


class Report:
    """The verdicts of one check, with a progress line while it runs."""

    def __init__(self) -> None:
        self.service = ""
        self.is_in_use = False
        """Whether the cluster has workers, schedules or open workflows of the service."""
        self.counts: Counter[Kind] = Counter()
        self.error = ""
        """The reason the check is incomplete, or an empty string."""
        self._groups: dict[tuple[str, Verdict], _Group] = {}
        self._expected = 0
        self._progress = ProgressLine(sys.stderr)

    @property
    def checked(self) -> int:
        return self.counts.total() - self.counts["left_out"]

    def begin(self, count: int, *, is_in_use: bool) -> None:
        self._expected, self.is_in_use = count, is_in_use
        self._progress.show(self._progress_text())

    def add(self, gid: str, function: str, verdict: Verdict) -> None:
        self.counts[verdict.kind] += 1
        if verdict.cause:
            key = function, verdict._replace(cause=_without_values(verdict.cause, gid))
            group = self._groups.setdefault(key, _Group(function, verdict, []))
            insort(group.ids, gid)
            if group.ids[0] == gid:
                self._groups[key] = group._replace(verdict=verdict)
        self._progress.update(self._progress_text())

    def _progress_text(self) -> str:
        done = self.counts.total()
        return f"replaying {one_line(self.service)}: {done:,} of {max(done, self._expected):,} workflows"

    def end_progress(self) -> None:
        self._progress.clear()

    def _sorted_groups(self) -> list[_Group]:
        return sorted(
            self._groups.values(),
            key=lambda group: ([*_LABELS].index(group.verdict.kind), -len(group.ids), group.ids[0]),
        )

    def as_json(self) -> dict[str, Any]:
        groups = [
            {
                "verdict": verdict.kind,
                "function": function,
                "cause": verdict.cause,
                "file": _relative(verdict.file) or None,
                "line": verdict.line or None,
                "ids": ids,
            }
            for function, verdict, ids in self._sorted_groups()
        ]
        counts = {kind: self.counts[kind] for kind in _LABELS}
        return {
            "service": self.service or None,
            "counts": counts,
            "groups": groups,
            "error": self.error or None,
        }

    def as_text(self) -> str:
        """Return a table with one row per group, each followed by its cause, and then a summary."""
        groups, rows = self._sorted_groups(), [["VERDICT", "COUNT", "FUNCTION", "PLACE", "WORKFLOWS"]]
        for function, verdict, ids in groups:
            location = verdict.file and f"{_relative(verdict.file)}:{verdict.line}"
            examples = " ".join(ids[:EXAMPLES_MAX]) + " ..." * (len(ids) > EXAMPLES_MAX)
            cells = _LABELS[verdict.kind], f"{len(ids):,}", function, location, examples
            rows.append([one_line(cell) or "-" for cell in cells])
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
        for index, group in enumerate(groups, 1):
            lines[index] += "\n" + _indented(one_line(group.verdict.cause))
        counts = ", ".join(
            f"{self.counts[kind]:,} {text}" for kind, text in _LABELS.items() if self.counts[kind]
        )
        summary = f"{one_line(self.service)}: {counts or 'no open workflows'}"
        summary += ", before the check was cut short" * bool(self.error)
        return "\n".join([*lines, "", summary] if groups else [summary]) + "\n"


def _without_values(cause: str, gid: str) -> str:
    """Return a cause without its values, which follow the first colon after the prefix."""
    text = cause.removeprefix(f"{DIFFERS}: ").removeprefix("nondeterminism: ")
    return text.partition(": ")[0].replace(f" {gid} ", " ")


def _indented(text: str) -> str:
    return textwrap.indent(textwrap.fill(text, 106, break_long_words=False, break_on_hyphens=False), "    ")


def _relative(file: str) -> str:
    return file.removeprefix(os.getcwd() + os.sep)
