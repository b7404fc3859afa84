"""Reports failed attempts to the coordinator, which keeps some for operators and counts all.

A report travels as an entry of the kind `error`, but does not come back: it is no part of the journal.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from pathlib import Path
from traceback import TracebackException
from typing import Final

from ..._protocol.entries import Entry
from ..._protocol.limits import MESSAGE_CHARACTERS_MAX, TRACEBACK_CHARACTERS_MAX
from ..._protocol.redaction import redact
from ..journal.journal import Journal
from ..serialization.refusals import text_of

UNTHROTTLED_MAX: Final = 5
INTERVAL_S: Final = 1.0
"""After its first failures, a step makes at most one report in this time, however short its backoff is."""

_LIBRARY: Final = Path(__file__).parents[2]


def failure_entry(error: BaseException) -> Entry:
    """Return the report of an exception, without credentials. The caller adds the step and the times."""
    kind = type(error)
    return Entry(
        "error",
        error=f"{kind.__module__}:{kind.__qualname__}",
        data=redact(text_of(error))[:MESSAGE_CHARACTERS_MAX],
        traceback=_traceback_of(error),
        attempts=1,
    )


def _traceback_of(error: BaseException) -> str:
    """Leave out the library's frames, and the message at the end, which may differ in every attempt."""
    found = TracebackException.from_exception(error)
    found.stack[:] = [frame for frame in found.stack if not Path(frame.filename).is_relative_to(_LIBRARY)]
    text = "".join(found.format()).removesuffix("".join(found.format_exception_only())).rstrip()
    text = redact(text).encode(errors="replace").decode()
    if len(text) <= TRACEBACK_CHARACTERS_MAX:
        return text
    return "...\n" + text[4 - TRACEBACK_CHARACTERS_MAX :].split("\n", 1)[-1]


class FailureReports:
    """Rate-limits the failure reports of one step. A delayed one is merged into the next, and counted."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._count = 0
        self._held: Entry | None = None
        self._last: Entry | None = None
        self._timer: asyncio.TimerHandle | None = None

    def add(self, entry: Entry) -> None:
        self._count += 1
        self._held = entry._replace(attempts=self._held.attempts + 1) if self._held else entry
        if self._count <= UNTHROTTLED_MAX:
            self.flush()
        elif self._timer is None:
            self._tick()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.flush()

    def _tick(self) -> None:
        self._timer = None
        if self._held is not None:
            if not (self._last and self._journal.is_queued(self._last)):  # as in an outage
                self.flush()
            self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._tick, context=Context())

    def flush(self) -> None:
        if self._held is not None:
            self._journal.append(self._held)
            self._last, self._held = self._held, None
