"""What the in-memory coordinator stores of one workflow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from .._protocol.effects import Effects, with_warning
from .._protocol.entries import Entry
from .._protocol.machine import Decision
from .._protocol.state import Run, Status
from ..workflows.journal.connection import Answer


@dataclass(eq=False)
class Record:
    gid: str
    service: str
    start: Answer
    """The command that has created it."""
    arguments: str
    """Those of its current run, which `continue_as_new` replaces."""
    run: Run
    entries: list[Entry] = field(default_factory=list)
    status: Status = Status.SUBMITTED
    text: str = ""
    """Its result as JSON, or the reason for its rollback."""
    is_stopped: bool = False
    effects: Effects = Effects.POSSIBLE
    changed_unix_ms: int = 0
    attention: str = ""
    progress: str = "null"
    events: dict[str, str] = field(default_factory=dict)
    """The value of each, by its name."""
    messages: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The name and the value of each, by its id."""

    @property
    def has_ended(self) -> bool:
        return self.status.is_final

    @property
    def may_be_committed(self) -> bool:
        return self.is_stopped or self.effects is not Effects.NONE

    @property
    def reported_text(self) -> str:
        """`text` as callers and parents get it."""
        effects = self.effects if self.status is Status.FAILED else None
        return with_warning(self.text, effects, is_stopped=self.is_stopped)

    @property
    def locks(self) -> tuple[str, ...]:
        """The keys for which it has tickets."""
        return () if self.has_ended else self.run.locks

    def apply(self, decision: Decision) -> None:
        """Store a decision of the state machine."""
        self.entries += decision.entries
        del self.entries[: decision.run.first - self.run.first]
        if decision.run.generation != self.run.generation:
            self.arguments = decision.text
        if decision.attention is not None:
            self.attention = decision.attention
        if decision.status is not None:
            self.status, self.text = decision.status, self.text or decision.text
            self.effects = decision.effects
        self.run, self.is_stopped = decision.run, self.is_stopped or decision.is_stopped

    def open_waits(self) -> Iterator[tuple[str, str]]:
        """Yield the type and the name of each event and message that it waits for without a timeout."""
        left = Counter(entry.name for entry in self.entries if entry.kind == "message")
        for wait in (entry for entry in self.entries if entry.kind == "wait"):
            left[wait.name] -= wait.type == "message"
            is_missing = left[wait.name] < 0 if wait.type == "message" else wait.name not in self.events
            if is_missing and not wait.timer:
                yield wait.type, wait.name
