"""Reports to the coordinator whether a workflow needs an operator's attention, and whether it is healthy.

If a workflow's previous worker died, the workflow may have caused the crash. It is treated as a *suspect*
until it makes progress, and is then reported as healthy.
"""

import asyncio
from collections.abc import Callable, Container
from typing import Final

from ..._protocol.holds import WENT_ON
from ..journal.journal import Journal

SETTLE_S: Final = 0.05
"""How long a workflow must be idle before it counts as waiting."""
_INHERITED: Final = "earlier worker"


class Health:
    """The reasons why an execution needs attention. Each is cleared when its cause is resolved."""

    def __init__(self, journal: Journal, attention: str, expiries: int) -> None:
        """Start with the previous worker's reason, `attention`. `expiries` counts workers that have died."""
        self.on_healthy: Callable[[], None] = lambda: None
        self._journal = journal
        self._reasons = {_INHERITED: attention} if attention else {}
        self._reported = attention
        self._is_suspect = expiries > 0
        self._check: asyncio.TimerHandle | None = None

    @property
    def is_flagged(self) -> bool:
        """Whether a flag prevents suspension. `WENT_ON` (lost steps) does not, since it persists."""
        return any(cause != WENT_ON for cause in self._reasons)

    def flag(self, cause: str, attention: str) -> None:
        """Set the reason for attention under the key `cause`, such as a step id. "" clears it."""
        if attention:
            self._reasons.pop(_INHERITED, None)
            self._reasons[cause] = attention
        else:
            self._reasons.pop(cause, None)
        current = next(iter(self._reasons.values()), "")
        if current != self._reported:
            self._reported = current
            self._journal.flag(current)

    def reset(self, lasting: Container[str]) -> None:
        """Discard the reasons that an operator has cleared, and report those with a `lasting` cause again."""
        self._reasons = {cause: reason for cause, reason in self._reasons.items() if cause in lasting}
        self.flag("", "")

    def on_attention_cleared(self) -> None:
        """Record that the coordinator cleared the reason, so that any remaining reason is reported again."""
        self._reasons.pop(_INHERITED, None)
        self._reported = ""

    def note_progress(self) -> None:
        self._clear_suspicion()
        self.flag(_INHERITED, "")

    def watch(self, is_only_waiting: Callable[[], bool], has_active_steps: Callable[[], bool]) -> None:
        """Schedule a check of whether the workflow is only waiting, which counts as progress."""
        if self._check is not None or not (self._is_suspect or _INHERITED in self._reasons):
            return

        def check() -> None:
            self._check = None
            if is_only_waiting():
                self._clear_suspicion()
                if not has_active_steps():
                    self.flag(_INHERITED, "")

        self._check = asyncio.get_running_loop().call_later(SETTLE_S, check)

    def _clear_suspicion(self) -> None:
        if self._is_suspect:
            self._is_suspect = False
            self._journal.report_healthy()
            self.on_healthy()
