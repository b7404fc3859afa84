"""The stage of a transaction: how far it has got, and whether it is stuck there.

An operator decides on what a page or a listing has shown, and the transaction goes on meanwhile. So each view
has the stage, and an action may name it, as an HTTP request names an ETag in If-Match. The stage is checked
against the state on which the action's write is conditional.

A revision would not do, since every failed attempt changes it, and a stuck transaction fails all the time.
"""

import re
from collections.abc import Iterable
from enum import IntFlag
from hashlib import sha256
from typing import Final, NamedTuple

from coordinator.errors import BadRequest, Conflict
from coordinator.reasons import Reason
from coordinator.transaction import CallStatus, Transaction
from quorumlog._protocol import holds
from quorumlog._protocol.entries import Entry, kinds
from quorumlog._protocol.state import Run

_TEXT: Final = re.compile(r"([0-9a-f]{12})-([0-7])-([0-9]{1,12})-([0-9]{1,12})")
_KINDS_OF_ATTEMPTS: Final = kinds("begun", "attempt", "child", "request", "converted")
"""The entries that a journal may get while the same step keeps failing."""


class Trouble(IntFlag):
    """The signs that a transaction is stuck. It has recovered if one of them has disappeared."""

    ATTENTION = 1
    FAILING_CALL = 2
    FAILING_PARTICIPANT = 4


class Stage(NamedTuple):
    digest: str
    """A hash of the status and of the finished calls."""
    trouble: Trouble
    generation: int = 0
    entries: int = 0
    """For a workflow: the length of its journal in this generation."""

    @classmethod
    def of(cls, transaction: Transaction, trouble: Trouble, run: Run | None = None) -> Stage:
        calls, phrase = transaction.calls, Reason(transaction.last_error, run).phrase
        facts = (
            transaction.created_unix_ms,  # an id may be used again
            transaction.status.value,
            len(transaction.branches),
            sorted(str(key) for key in calls if calls[key].status is not CallStatus.PREPARED),
            sorted(f"{key} {transaction.redact(url)}" for key, url in transaction.redirects.items()),
            [phrase] if phrase not in ("", holds.WENT_ON) else [],  # decides what `release` and `accept` do
        )
        digest = sha256(repr(facts).encode()).hexdigest()[:12]
        return cls(digest, trouble, *((run.generation, run.length) if run else ()))

    @classmethod
    def parse(cls, text: str) -> Stage:
        """Raises BadRequest."""
        match = _TEXT.fullmatch(text)
        if match is None:
            raise BadRequest("if_stage must be the `stage` of the transaction, as the API has returned it")
        return cls(match[1], Trouble(int(match[2])), int(match[3]), int(match[4]))

    def __str__(self) -> str:
        return f"{self.digest}-{self.trouble:d}-{self.generation}-{self.entries}"

    def check(self, gid: str, current: Stage) -> None:
        """Raise Conflict if a transaction that was seen in this stage has left it. For a workflow, also call
        `check_journal`."""
        if current.digest != self.digest:
            raise _moved_on(gid)
        if self.trouble & ~current.trouble:
            raise Conflict(f"transaction {gid} has recovered since you saw it")

    def check_journal(self, gid: str, run: Run, journal: list[Entry]) -> None:
        """Raise Conflict if a workflow has made progress since it was seen in this stage."""
        if run.generation != self.generation or _has_progress(journal[self.entries :]):
            raise _moved_on(gid)


def _has_progress(entries: Iterable[Entry]) -> bool:
    """Return whether entries record more than further attempts, takeovers by other workers, and retries."""
    return not all(
        entry.kind in _KINDS_OF_ATTEMPTS
        or (entry.kind == "claim" and entry.start > 1)
        or (entry.kind == "retry" and not entry.type)
        for entry in entries
    )


def _moved_on(gid: str) -> Conflict:
    return Conflict(f"transaction {gid} has moved on since you saw it")
