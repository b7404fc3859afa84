"""Records what an operator does to a transaction in its timeline."""

from __future__ import annotations

from typing import NamedTuple

from coordinator.transaction import Attempt, Result, Transaction


class Operator(NamedTuple):
    """Who acts, and why."""

    name: str
    reason: str = ""
    is_dry_run: bool = False
    """Whether the action is only checked."""

    def record(self, action: str, transaction: Transaction, node: str) -> Attempt:
        """Return the next entry of the timeline, to be stored with the change of the transaction."""
        transaction.attempts += 1
        number, now = transaction.attempts, transaction.updated_unix_ms
        detail = f"by {self.name}" + (f": {self.reason}" if self.reason else "")
        return Attempt(number, "", action, node, 0, now, 0, Result.DONE, detail=detail)
