"""Decides whether a program passes, from its two outputs and the changelog.

A changelog entry explains a difference if it contains `<!-- differs: PROGRAM HASH -->`. The hash covers
the lines that differ, so the entry cannot excuse another change of the same program.
"""

import difflib
import hashlib
import re
from typing import NamedTuple


class Output(NamedTuple):
    printed: str
    failure: str = ""
    """How the program has ended, unless with status 0."""

    @property
    def lines(self) -> list[str]:
        return self.printed.splitlines() + [f"[{self.failure}]"] * bool(self.failure)


class Verdict(NamedTuple):
    passes: bool
    text: str


def judge(name: str, old: Output, new: Output, changes: list[str]) -> Verdict:
    """Compare the outputs of a program. Nothing excuses a failure with the newer version."""
    diff = list(difflib.unified_diff(old.lines, new.lines, lineterm=""))[3:]
    shown = "".join(f"\n    {line}" for line in diff)
    if new.failure or not new.printed:
        return Verdict(False, f"FAILED       {name}: {new.failure or 'no output'}{shown}")
    if not diff:
        return Verdict(True, f"same         {name}")
    changed = "\n".join(line for line in diff if line.startswith(("-", "+")))
    marker = f"<!-- differs: {name} {hashlib.sha256(changed.encode()).hexdigest()[:8]} -->"
    for entry in changes:
        if marker in entry:
            return Verdict(True, f"explained    {name}{shown}\n  {re.sub(' *<!--.*?-->', '', entry)}")
    advice = f"Fix it. If it is intended, end the entry of CHANGELOG.md that explains it with {marker}"
    return Verdict(False, f"UNEXPLAINED  {name}{shown}\n  {advice}")
