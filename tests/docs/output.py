"""Compares what a command printed with what its page shows."""

import re

from tests.docs.pages import Command
from tests.docs.shell import Result

_VARYING = {
    "ID": r"\b[0-9a-f]{16,}\b",
    "TIME": r"\b\d{4}-\d\d-\d\d(?:[T ][\d:.]+Z?)?|\b\d\d:\d\d:\d\d(?:\.\d+)?",
    "DURATION": r"\b\d+(?:\.\d+)? ?(?:ms|s|min)\b",
    "NODE": r"\bn\d\b",  # any node may win an election
    "PROCESS": r"\b\d+-[0-9a-f]{12}\b",
}
_REPORTS = {"bench", "demo", "doctor", "snapshot", "status"}
"""Commands whose numbers depend on the machine or on timing."""
_EXIT_STATUS = re.compile(r"^\[exit status (\d+)\]\n\Z", re.MULTILINE)
_ERROR = re.compile(r"^(quorumlog [\w -]+|cluster\.sh): ", re.MULTILINE)


def is_as_shown(command: Command, result: Result) -> bool:
    """Whether a command did what its page says.

    It may fail only if the page shows its error message or `[exit status N]`.
    """
    marker = _EXIT_STATUS.search(command.shown)
    shown = _EXIT_STATUS.sub("", command.shown)
    if result.status != (int(marker[1]) if marker else 0) and (marker or not _ERROR.search(shown)):
        return False
    if not shown.strip():
        return True
    is_report = not _REPORTS.isdisjoint(command.words)
    pattern = "".join(
        r"(?:.*\n)*?" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n"
        for line in _normalized(shown, is_report)
    )
    if shown.rstrip().endswith("..."):
        pattern += r"(?:.*\n)*"
    printed = "".join(f"{line}\n" for line in _normalized(result.output, is_report))
    return re.fullmatch(pattern, printed) is not None


def _normalized(text: str, is_report: bool) -> list[str]:
    """Return the lines that are not blank, without column padding and without what differs between runs."""
    for name, pattern in _VARYING.items():
        text = re.sub(pattern, name, text)
    if is_report:
        text = re.sub(r"\d+(?:[.,]\d+)*", "0", text)
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]
