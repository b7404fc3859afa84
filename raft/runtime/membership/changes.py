"""Pending membership changes that were requested at this node.

    waiting    No leader is known, or the change is blocked by another change, an election or a leadership
               transfer. It is retried on each tick.
    asked      The request was sent to the leader, which replies with a log position or a refusal.
    appended   The change has an index and a term. If that entry is committed, the change is complete, or
               moves on to `leaving` if the configuration is joint. If a different entry is committed at that
               index, the change was lost and is retried.
    leaving    The joint configuration is committed, but the final configuration is not.

At the deadline, a `waiting` change has definitely not been made. In any later state the outcome is unknown,
and the caller can check the member list. The outcome is also unknown if a snapshot replaces the log up to the
change's index.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from raft.core.errors import (
    ChangeRefusal,
    ChangeRefused,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftError,
    Stopping,
)
from raft.core.ready import ChangeAnswer, MembershipView, Proposed
from raft.core.types import Entry, EntryKind, LogIndex, MembershipChange, NodeId, Term
from raft.runtime.membership.joining import overlap
from raft.runtime.membership.members import decode_details, member_infos

CHANGES_WAITING_MAX: Final = 64

_RETRYABLE: Final = frozenset(
    {
        ChangeRefusal.NOT_LEADER,
        ChangeRefusal.NOT_READY,
        ChangeRefusal.PENDING,
        ChangeRefusal.TRANSFERRING,
    }
)
"""Refusals that are retried automatically. A lagging learner or an inactive member may take a long time to
recover, so those refusals are returned to the caller instead."""


@dataclass(slots=True, eq=False)
class _Waiter:
    change: MembershipChange
    future: asyncio.Future[None]
    due_s: float
    known: frozenset[NodeId]
    """The committed members when the change was requested."""
    refused: RaftError | None = None
    """The last retryable refusal."""
    request_id: int = 0
    """Nonzero while a request to the leader is in flight."""
    term: Term = 0
    index: LogIndex = 0
    """Nonzero once the change is appended."""
    is_committed: bool = False


class MembershipChanges:
    """The pending membership changes. Owned by the driver; all methods run on the event loop's thread.
    `propose` is the core's propose_change."""

    def __init__(self, propose: Callable[[MembershipChange], Proposed], view: MembershipView) -> None:
        self._propose = propose
        self._view = view
        self.waiting: list[_Waiter] = []

    def submit(
        self, change: MembershipChange, due_s: float, loop: asyncio.AbstractEventLoop
    ) -> asyncio.Future[None]:
        """Begin a change. The future resolves when it is committed and no joint configuration remains. Raises
        Overloaded."""
        if len(self.waiting) >= CHANGES_WAITING_MAX:
            raise Overloaded(f"{len(self.waiting)} membership changes are already pending on this node")
        waiter = _Waiter(change, loop.create_future(), due_s, self._view.committed.members)
        self.waiting.append(waiter)
        self._attempt(waiter)
        return waiter.future

    def tick(self, now_s: float) -> None:
        """Retry the waiting changes, and fail those whose deadline has passed."""
        for waiter in list(self.waiting):
            if waiter.future.done():
                self.waiting.remove(waiter)
            elif now_s >= waiter.due_s:
                self._fail(waiter, self._deadline_error(waiter))
            elif not waiter.request_id and not waiter.index:
                self._attempt(waiter)

    def answered(self, answer: ChangeAnswer) -> None:
        for waiter in self.waiting:
            if waiter.request_id == answer.request_id:
                waiter.request_id = 0
                if answer.refusal is None:
                    waiter.term, waiter.index = answer.term, answer.index
                else:
                    self._handle_refusal(waiter, ChangeRefused(answer.refusal, answer.refused_id))
                return

    def unsent(self, request_id: int) -> None:
        """Retry at the next tick, since the request `request_id` was certainly never sent."""
        for waiter in self.waiting:
            if waiter.request_id == request_id:
                waiter.request_id = 0

    def committed(self, entries: Sequence[Entry]) -> None:
        """Look for awaited changes among `entries`, which are committed."""
        for waiter in list(self.waiting):
            if entries[0].index <= waiter.index <= entries[-1].index and not waiter.is_committed:
                entry = entries[waiter.index - entries[0].index]
                if entry.term == waiter.term and entry.kind == EntryKind.MEMBERSHIP:
                    waiter.is_committed = True
                else:
                    # Another leader overwrote the entry, so it can never be committed.
                    waiter.term = waiter.index = 0
                    self._attempt(waiter)
        self._resolve_completed()

    def membership_changed(self, view: MembershipView) -> None:
        self._view = view
        self._resolve_completed()

    def _resolve_completed(self) -> None:
        view = self._view
        for waiter in list(self.waiting):
            done = waiter.is_committed and view.committed_index >= waiter.index
            if done and not (view.committed.is_joint and waiter.change.auto_leave):
                self.waiting.remove(waiter)
                if not waiter.future.done():
                    waiter.future.set_result(None)

    def skipped(self, index: LogIndex) -> None:
        """Fail the changes whose outcome is hidden by a snapshot at `index`."""
        for waiter in list(self.waiting):
            if 0 < waiter.index <= index and not waiter.is_committed:
                self._fail(
                    waiter,
                    OutcomeUnknown("this node installed a snapshot; check the member list"),
                )

    def fail_all(self, fault: BaseException | None = None) -> None:
        """Fail all pending changes, because this node is stopping. `fault` is the fatal error, if any."""
        for waiter in list(self.waiting):
            if waiter.request_id or waiter.index:
                text = "this node stopped; check the member list"
                self._fail(waiter, OutcomeUnknown(text).because_of(fault))
            else:
                self._fail(waiter, Stopping.after(fault))

    def _attempt(self, waiter: _Waiter) -> None:
        try:
            self._check_urls(waiter)
            proposed = self._propose(waiter.change)
        except (ChangeRefused, NotLeader) as error:
            self._handle_refusal(waiter, error)
        else:
            waiter.term, waiter.index, waiter.request_id = (
                proposed.term,
                proposed.first_index,
                proposed.request_id,
            )

    def _check_urls(self, waiter: _Waiter) -> None:
        """Reject peer URLs that another member acquired, for example by auto-join, while the change
        waited."""
        effective = self._view.effective
        for newcomer in sorted(effective.members - waiter.known):
            taken = member_infos(effective)[newcomer].peer_urls
            for node_id, details in waiter.change.details:
                if node_id != newcomer and overlap(decode_details(details)[0], taken):
                    raise ChangeRefused(ChangeRefusal.ALREADY_MEMBER, newcomer)

    def _handle_refusal(self, waiter: _Waiter, error: RaftError) -> None:
        if isinstance(error, ChangeRefused) and error.refusal not in _RETRYABLE:
            self._fail(waiter, error)
        else:
            waiter.refused = error

    def _deadline_error(self, waiter: _Waiter) -> RaftError:
        if waiter.request_id or waiter.index:
            return OutcomeUnknown("timed out waiting for the membership change; check the member list")
        return waiter.refused or NotLeader()

    def _fail(self, waiter: _Waiter, error: RaftError) -> None:
        self.waiting.remove(waiter)
        if not waiter.future.done():
            waiter.future.set_exception(error)
