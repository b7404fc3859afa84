"""Reports whether a workflow needs attention, and clears the suspicion that it crashes its workers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from ..._protocol.holds import WENT_ON
from ..journal.journal import Journal

SETTLE_S: Final = 0.05
"""A workflow counts as waiting once it has been so for this long."""
_INHERITED: Final = "earlier worker"


class Health:
    """The reasons for which one execution needs attention. Each ends when its cause does."""

    def __init__(self, journal: Journal, attention: str, expiries: int) -> None:
        """Begin with the reason that an earlier worker has reported, and the number of workers lost."""
        self.on_healthy: Callable[[], None] = lambda: None
        self._journal = journal
        self._reasons = {_INHERITED: attention} if attention else {}
        self._reported = attention
        self._is_suspect = expiries > 0
        self._check: asyncio.TimerHandle | None = None

    @property
    def is_flagged(self) -> bool:
        """Whether a reason keeps the workflow in memory. That of lost steps survives a suspension."""
        return any(cause != WENT_ON for cause in self._reasons)

    def flag(self, cause: str, attention: str) -> None:
        """Set the reason that belongs to a cause, such as a step's id. "" clears it."""
        if attention:
            self._reasons.pop(_INHERITED, None)
            self._reasons[cause] = attention
        else:
            self._reasons.pop(cause, None)
        current = next(iter(self._reasons.values()), "")
        if current != self._reported:
            self._reported = current
            self._journal.flag(current)

    def reset(self) -> None:
        """Forget all reasons: an operator has cleared them."""
        self._reasons.clear()
        self.flag("", "")

    def note_cleared(self) -> None:
        """Note that the coordinator has cleared the reason. One that still holds is reported again."""
        self._reasons.pop(_INHERITED, None)
        self._reported = ""

    def note_progress(self) -> None:
        self._clear_suspicion()
        self.flag(_INHERITED, "")

    def watch(self, only_waits: Callable[[], bool], has_steps: Callable[[], bool]) -> None:
        """Check shortly whether the workflow only waits, which counts as progress."""
        if self._check is not None or not (self._is_suspect or _INHERITED in self._reasons):
            return

        def check() -> None:
            self._check = None
            if only_waits():
                self._clear_suspicion()
                if not has_steps():
                    self.flag(_INHERITED, "")

        self._check = asyncio.get_running_loop().call_later(SETTLE_S, check)

    def _clear_suspicion(self) -> None:
        if self._is_suspect:
            self._is_suspect = False
            self._journal.report_healthy()
            self.on_healthy()
