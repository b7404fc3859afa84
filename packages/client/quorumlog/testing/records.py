"""What the in-memory coordinator knows about one workflow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from ..workflows.connection import Answer


@dataclass(eq=False)
class Record:
    gid: str
    service: str
    start: Answer
    """The command that has created it."""
    arguments: str
    """Those of its current run, which `continue_as_new` replaces."""
    parent: str
    owner: str = ""
    claim: int = 0
    appended: int = 0
    generation: int = 0
    """How often it has continued as new."""
    entries: list[Answer] = field(default_factory=list)
    is_unread: bool = False
    """Whether the coordinator has added entries that the owner has not confirmed."""
    timers: dict[str, int] = field(default_factory=dict)
    events: dict[str, str] = field(default_factory=dict)
    messages: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The name and the value of each, by its id."""
    progress: str = "null"
    locks: frozenset[str] = frozenset()
    ticket: int = 0
    """Its place in the queues of these keys, and its fencing token."""
    lock_wait: str = ""
    """The id of the step that waits for them."""
    suspended: list[str] | None = None
    """While it is suspended: the children that it waits for."""
    attention: str = ""
    is_halted: bool = False
    reason: str | None = None
    """The reason for its rollback, once that has begun."""
    ended: Answer | None = None

    @property
    def function(self) -> str:
        return str(self.start["function"])

    def begin_rollback(self, reason: str) -> None:
        """It keeps the lock that it has, and waits for none."""
        self.reason = reason
        if self.lock_wait:
            self.locks, self.lock_wait = frozenset(), ""

    def restart(self, dropped: int, arguments: str) -> None:
        """Continue as new, without the first `dropped` entries."""
        del self.entries[:dropped]
        self.generation, self.arguments, self.attention = self.generation + 1, arguments, ""
        self.timers, self.locks, self.lock_wait = {}, frozenset(), ""

    def end(self, status: str, text: str) -> Answer:
        self.locks = frozenset()
        self.ended = {"is": "ended", "status": status, "text": text, "stopped": False}
        return self.ended

    def open_waits(self) -> Iterator[tuple[str, str]]:
        """Yield the kind and the name of each event and message that it waits for without a timeout."""
        left = Counter(entry["name"] for entry in self.entries if entry["kind"] == "message")
        for wait in (entry for entry in self.entries if entry["kind"] == "wait"):
            kind, name = wait["type"], wait["name"]
            left[name] -= kind == "message"
            if "timer" not in wait and (left[name] < 0 if kind == "message" else name not in self.events):
                yield kind, name
