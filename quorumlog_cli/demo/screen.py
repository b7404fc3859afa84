"""The console output of a demo. On a terminal, text scrolls above a table that updates in place. Elsewhere,
such as in a pipe or a CI log, the table is printed once at the end of each step."""

import asyncio
import contextlib
import os
import shutil
import textwrap
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Final, Literal, TextIO

from quorumlog_cli.console.exits import without_etcd_prefix
from quorumlog_cli.console.hints import pasteable
from quorumlog_cli.demo.clients import counts
from quorumlog_cli.demo.record import CallRecord, Outcome, Recording, format_duration

REDRAW_EVERY_S = 0.2
WIDTH_MAX = 110
RECENT_S = 1.5
"""The maximum age of an acknowledgement shown in the "now" column."""

WIDE_COLUMNS = 100
"""If the terminal has fewer columns than this, the table omits its last column of numbers."""

Style = Literal["strong", "good", "bad", "odd", "faint"]
_SEQUENCES: Final[Mapping[Style, str]] = {
    "strong": "\x1b[1m",
    "good": "\x1b[34m",
    "bad": "\x1b[31m",
    "odd": "\x1b[35m",
    "faint": "\x1b[2m",
}
_OUTCOME_STYLES: Final[Mapping[Outcome, Style]] = {
    "acknowledged": "good",
    "degraded": "odd",
    "unmet": "bad",
    "refused": "bad",
    "unknown": "odd",
    "unreached": "faint",
}
_END: Final = "\x1b[0m"
_CLEAR_LINE: Final = "\x1b[2K"
_HIDE_CURSOR, _SHOW_CURSOR = "\x1b[?25l", "\x1b[?25h"


class Screen:
    """Writes the output of a demo to `out`."""

    def __init__(self, out: TextIO, *, is_live: bool | None = None) -> None:
        self._out = out
        is_terminal = out.isatty() and os.environ.get("TERM", "dumb") != "dumb"
        self._is_live = is_terminal if is_live is None else is_live
        self._has_colours = self._is_live and "NO_COLOR" not in os.environ
        self._lines = 0
        """The height of the live table, in lines."""

    def title(self, text: str) -> None:
        lines = _wrap(text, self._width())
        self._print_above(["", *(self._styled("strong", line) for line in lines), ""])

    def say(self, text: str, *, command: str = "") -> None:
        """Print a scenario step as a paragraph. `command` follows on one line, so that it can be copied."""
        lines = _wrap(pasteable(text), self._width() - 2)
        below = [f"    {command}", ""] if command else [""]
        self._print_above([f"> {lines[0]}", *(f"  {line}" for line in lines[1:]), *below])

    def show_lines(self, lines: Iterable[str]) -> None:
        self._print_above([*(f"    {line}".rstrip() for line in lines), ""])

    def result(self, text: str, *, passed: bool = True) -> None:
        mark = self._styled("good", "ok ") if passed else self._styled("bad", "NOT")
        lines = _wrap(text, self._width() - 5)
        self._print_above([f"  {mark} {lines[0]}", *(f"      {line}" for line in lines[1:])])

    def show(self, recording: Recording, now_s: float) -> None:
        self._print_above([*self._table(recording, now_s), ""])

    @contextlib.asynccontextmanager
    async def live(self, recording: Recording, now_s: float) -> AsyncIterator[None]:
        """Show the live table while the body runs. `now_s` is the recording's current time."""
        if not self._is_live:
            yield
            return
        offset_s = now_s - asyncio.get_running_loop().time()
        task = asyncio.create_task(self._redraw(recording, offset_s))
        try:
            self._out.write(_HIDE_CURSOR)
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self._erase_table()
            self._out.write(_SHOW_CURSOR)
            self._out.flush()

    async def _redraw(self, recording: Recording, offset_s: float) -> None:
        while True:
            lines = self._table(recording, asyncio.get_running_loop().time() + offset_s)
            self._erase_table()
            self._out.write("".join(f"{line}\n" for line in lines))
            self._out.flush()
            self._lines = len(lines)
            await asyncio.sleep(REDRAW_EVERY_S)

    def _print_above(self, lines: Sequence[str]) -> None:
        """Print lines above the table, which is then drawn again below them."""
        self._erase_table()
        self._out.write("".join(f"{line}\n" for line in lines))
        self._out.flush()

    def _erase_table(self) -> None:
        if self._lines:
            self._out.write(
                f"\x1b[{self._lines}A" + f"{_CLEAR_LINE}\n" * self._lines + f"\x1b[{self._lines}A"
            )
            self._lines = 0

    def _styled(self, style: Style, text: str) -> str:
        return f"{_SEQUENCES[style]}{text}{_END}" if self._has_colours else text

    def _width(self) -> int:
        return min(WIDTH_MAX, shutil.get_terminal_size((WIDTH_MAX, 24)).columns - 1)

    def _table(self, recording: Recording, now_s: float) -> list[str]:
        """Return the table's lines, truncated to the width: a wrapped line would corrupt the next redraw."""
        width = self._width()
        columns = recording.columns[: len(recording.columns) - (width < WIDE_COLUMNS)]
        head = (
            f"{'':4} {'reported role':14} {''.join(name.rjust(len(name) + 2) for name, _, _ in columns)}  now"
        )
        lines = [self._styled("faint", head[:width])]
        newest = {sample.node: sample for sample in recording.samples[-20 * len(recording.nodes) :]}
        for node in recording.nodes:
            totals = counts(recording.answers, node)
            sample = newest.get(node)
            role: str = "" if sample is None else sample.role
            if sample is not None and sample.role == "leader":
                role = f"leader, term {sample.term}"
            numbers = "".join(
                f"{totals[kind, outcome]:,}".rjust(len(name) + 2) for name, kind, outcome in columns
            )
            row = f"{node:4} {role:14} {numbers}  "[:width]
            space = width - len(row)
            now, style = _latest_write(recording.answers, node, now_s, space)
            lines.append(row + self._styled(style, now[:space]))
        return lines


def _wrap(text: str, width: int) -> list[str]:
    """Break lines only at spaces, so that paths and words such as `check-history` can be copied."""
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False) or [""]


def _latest_write(answers: Sequence[CallRecord], node: str, now_s: float, space: int) -> tuple[str, Style]:
    """Describe the last response to the node's writer, and its latency, in at most `space` columns."""
    for answer in reversed(answers):
        if answer.node != node or answer.kind != "write":
            continue
        if answer.outcome not in ("acknowledged", "degraded"):
            forms = _error_texts(answer)
            return next((form for form in forms if len(form) <= space), forms[-1]), _OUTCOME_STYLES[
                answer.outcome
            ]
        if now_s - answer.end_s > RECENT_S:
            return f"no answer for {now_s - answer.end_s:.1f} s", "odd"
        return answer.outcome, _OUTCOME_STYLES[answer.outcome]
    return "", "faint"


def _error_texts(answer: CallRecord) -> list[str]:
    """Return alternative descriptions of an error, longest first. The report has the full text."""
    took = f"{answer.outcome} after {format_duration(answer.end_s - answer.begin_s)}"
    message = answer.message.partition(": ")[2] or answer.message  # without the code's name
    plain = without_etcd_prefix(message)
    variants = (plain, plain.partition(" (")[0], plain.partition(",")[0])
    return [*(f"{took}: {variant}" for variant in variants), took, answer.outcome]
