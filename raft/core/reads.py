"""Linearizable reads by ReadIndex with monotone positions (dissertation 6.4; etcd raft PR 397).

In each run, a node numbers its reads 1, 2, 3, ... A confirmation does not name a read but a position, and
holds for every read up to it, so one round serves all waiting reads. Elsewhere, names chosen by users were
reused or retried, matched old answers, and served stale reads (known bug 37; etcd #20418). There are two
state machines:

`ReadRequests`, at every node: the positions that were issued, asked for, and confirmed.

    issued >= asked >= confirmed. A change of leader sets `asked` back to `confirmed`: the new leader is asked
    again. An answer to this run is true whenever it comes: the leader took the index after the question, and
    the question came after the reads.

`ReadRounds`, at the leader, while it leads: it collects the nodes that wait, and sends one round of
heartbeats with a number. When a quorum has echoed that number in this term, all who waited before the round
began get the commit index *at its beginning*. One round is under way at a time; reads that arrive meanwhile
wait for the next. No round begins before an entry of the leader's own term is committed: until then its
commit index may be old (known bug 36; paper section 8).

A round proves that each member of a quorum was still in the leader's term at some moment after the reads
began, so that no later leader had been elected by then. A follower's question proves the same of that
follower, unless it has lost data. So if it and the leader are a quorum, as with three voters, the leader
answers without a round (`Leadership.read_requested`). No clock is involved.

A crash loses all of this, and the waiting clients' streams too. The random run id distinguishes an answer to
an earlier run from one to this run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raft.core.types import LogIndex, Membership, NodeId


class ReadRequests:
    """The reads of this node. Positions only rise."""

    __slots__ = ("asked", "confirmed", "issued")

    def __init__(self) -> None:
        self.issued = 0
        """Position of the newest read."""
        self.asked = 0
        self.confirmed = 0

    def ask_again(self) -> None:
        """The leader changed, or its answer is overdue."""
        self.asked = self.confirmed

    def confirm(self, position: int) -> bool:
        """Record that reads up to `position` are confirmed. Return whether that is new."""
        if not self.confirmed < position <= self.issued:
            return False
        self.confirmed = position
        self.asked = max(self.asked, position)
        return True


class Waiter(NamedTuple):
    """All reads of one node, up to `position`."""

    position: int
    run_id: int


class ConfirmedRound(NamedTuple):
    """A round that a quorum has confirmed: the `waiters` may read at `index`."""

    index: LogIndex  # type: ignore[assignment]  # hides tuple.index, which nobody wants
    waiters: Mapping[NodeId, Waiter]


class ReadRounds:
    """The leader's rounds. Heartbeats carry `current`, which rises with each round.

    The memory is bounded by the number of members: each has at most one waiter in a round, since its newest
    position covers the older ones.
    """

    __slots__ = ("_acked", "_index", "current", "quickest", "unasked", "under_way", "waiting")

    def __init__(self) -> None:
        self.current = 0
        self._acked: dict[NodeId, int] = {}
        self._index: LogIndex = 0
        self.under_way: dict[NodeId, Waiter] = {}
        """The nodes that get an answer when the current round is confirmed."""
        self.waiting: dict[NodeId, Waiter] = {}
        """The nodes that wait for the next round."""
        self.quickest: list[NodeId] = []
        """The quorum that confirmed the last round; empty if all members are to be asked next time."""
        self.unasked: list[NodeId] = []
        """The members to which the round under way has not been sent."""

    def add(self, node_id: NodeId, waiter: Waiter) -> None:
        """Let `node_id` wait for the next round."""
        known = self.waiting.get(node_id)
        if known is None or known.run_id != waiter.run_id or known.position < waiter.position:
            self.waiting[node_id] = waiter

    def begin(self, commit_index: LogIndex) -> bool:
        """Begin a round if a node waits and none is under way; return whether one began. The caller then
        sends heartbeats."""
        if self.under_way or not self.waiting:
            return False
        self.current += 1
        self._index = commit_index
        self.under_way, self.waiting = self.waiting, {}
        return True

    def acked(self, node_id: NodeId, round_number: int) -> None:
        """Record that a member echoed `round_number`: it took this member for its leader then."""
        if self._acked.get(node_id, 0) < round_number <= self.current:
            self._acked[node_id] = round_number

    def finish(self, membership: Membership) -> ConfirmedRound | None:
        """End the round under way and return it, if a quorum has echoed it."""
        if not self.under_way or membership.quorum_index(self._acked) < self.current:
            return None
        confirmed = ConfirmedRound(self._index, self.under_way)
        self.under_way, self.unasked = {}, []
        self.quickest = [member for member, number in self._acked.items() if number == self.current]
        return confirmed
