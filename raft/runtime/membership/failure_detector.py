"""Measures at the leader for how long each member has been silent.

Nothing is stored or handed over. A new leader cannot know for how long a member was silent before, so it
counts from zero: an election can only delay a removal. Time is counted in ticks, so a pause of the leader's
own process is nobody's silence. A member that keeps a connection is never silent, even if it sends nothing
that counts as an answer, as while it recovers lost entries.
"""

from __future__ import annotations

from raft.core.types import NodeId, Term
from raft.core.view import RaftView
from raft.runtime.config import NodeConfig
from raft.runtime.membership.join_rules import SILENCE_ELECTION_TIMEOUTS, Liveness
from raft.transport.interface import Transport


class FailureDetector:
    """Its results are valid only while this member leads."""

    def __init__(self, config: NodeConfig, core: RaftView, transport: Transport) -> None:
        self._core = core
        self._transport = transport
        self._election_ticks = config.election_timeout_ticks
        self._silent_ticks = SILENCE_ELECTION_TIMEOUTS * config.election_timeout_ticks
        self._dead_ticks = max(config.dead_voter_timeout_s / config.tick_interval_s, self._silent_ticks)
        self._ticks = 0
        self._unheard_since: dict[tuple[Term, NodeId], int] = {}
        """For members that have never answered this leader: when it first found them disconnected."""

    def tick(self) -> None:
        self._ticks += 1

    def silent(self) -> set[NodeId]:
        """Return the members that have been silent for SILENCE_ELECTION_TIMEOUTS."""
        return {node_id for node_id, ticks in self._silence_ticks().items() if ticks >= self._silent_ticks}

    def liveness(self) -> Liveness:
        silence, status = self._silence_ticks(), self._core.status()
        heard = {
            peer.node_id: peer.heard_ago_ticks for peer in status.peers if peer.heard_ago_ticks is not None
        }
        answering = {status.node_id, *(i for i, ticks in heard.items() if ticks < self._election_ticks)}
        dead = [node_id for node_id, ticks in silence.items() if ticks >= self._dead_ticks]
        late = {node_id for node_id, ticks in heard.items() if ticks < self._dead_ticks}
        return Liveness(
            answering=frozenset(answering),
            suspected=frozenset((late | silence.keys()) - answering - {*dead}),
            dead=tuple(sorted(dead, key=lambda node_id: (-silence[node_id], node_id))),
            leader=status.node_id,
        )

    def _silence_ticks(self) -> dict[NodeId, int]:
        """Return for how long each disconnected member has been silent."""
        status, connected = self._core.status(), self._transport.connected()
        away = [peer for peer in status.peers if peer.node_id not in {status.node_id, *connected}]
        unheard = [(status.term, peer.node_id) for peer in away if peer.heard_ago_ticks is None]
        self._unheard_since = {key: self._unheard_since.get(key, self._ticks) for key in unheard}
        silence = {peer.node_id: peer.heard_ago_ticks or 0 for peer in away}
        return silence | {node_id: self._ticks - since for (_, node_id), since in self._unheard_since.items()}
