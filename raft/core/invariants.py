"""Invariant checks that run before each Ready, also in production (design/invariants.md).

Nearly every way to lose data violates an ordering among a handful of numbers: applying an uncommitted entry,
committing an entry that is not in the log, a decreasing term, a second vote. These are cheap to check. A
violation is a bug and stops the node, since a dead member is better than a wrong result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.core.errors import InvariantViolation
from raft.core.types import NO_NODE, HardState, LogIndex

if TYPE_CHECKING:
    from raft.core.leader import Leadership
    from raft.core.raft import Raft


def check_invariants(core: Raft, before: HardState) -> None:
    """Raise InvariantViolation if the indexes are out of order, or the hard state has regressed."""
    log = core.log
    if not (
        log.applied_index <= log.applying_index <= log.commit_index <= log.last_index
        and log.applying_index <= log.stable_index < log.next_write_index <= log.last_index + 1
    ):
        raise InvariantViolation(
            f"the log is [{log.first_index}, {log.last_index}], durable through {log.stable_index}, and"
            f" passed to the writer below {log.next_write_index}: commit index {log.commit_index}, applying"
            f" {log.applying_index}, applied {log.applied_index}"
        )
    # The term and commit index never decrease, and a member votes once per term.
    if (
        core.term < before.term
        or log.commit_index < before.commit_index
        or (core.voted_for != before.voted_for and before.voted_for != NO_NODE and core.term == before.term)
    ):
        current = HardState(core.term, core.voted_for, log.commit_index)
        raise InvariantViolation(f"the hard state regressed from {before} to {current}")
    if core.leadership is not None and core.voted_for != core.node_id:
        raise InvariantViolation(
            f"member {core.node_id:x} leads term {core.term}, but voted for {core.voted_for:x}"
        )


def check_progress(leadership: Leadership, last_index: LogIndex) -> None:
    """Raise InvariantViolation unless match < next <= `last_index` + 1 for each member."""
    for member, progress in leadership.progress.items():
        if not 0 <= progress.match_index < progress.next_index <= last_index + 1:
            raise InvariantViolation(
                f"member {member:x} has match index {progress.match_index} and next index"
                f" {progress.next_index}; the leader's log ends at {last_index}"
            )
