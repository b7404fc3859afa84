"""After the last fault, a leader is elected, every member applies a new write, and all reads end."""

from collections import deque

from raft.core.types import LogIndex
from raft.testing.checkers.invariants import Violation
from tests.explorer.member import Member
from tests.explorer.properties import is_quorum
from tests.explorer.states import Event
from tests.explorer.walks.cluster import Cluster

TIMEOUTS_MAX = 20
"""Election timeouts within which a healed cluster must serve. It usually takes one or two."""

MESSAGES_MAX = 2000
"""If one event causes more, the members answer each other without end."""


def check_liveness(cluster: Cluster) -> None:
    """End all faults, and let time pass until the cluster serves. Raises Violation."""
    if not has_enough_data(cluster):
        return
    for node_id in cluster.members:
        _settle(cluster, node_id, "catch-up")
    for node_id, member in cluster.members.items():
        for peer in member.core.status().peers:
            if peer.flow == "snapshot":
                _settle(cluster, node_id, f"disconnect {peer.node_id}")
        if not member.last_read:  # a new read would also end an earlier one that is stuck
            _settle(cluster, node_id, "read")
    begin = max(len(seen.log) for seen in cluster.seen.values())
    for _ in range(TIMEOUTS_MAX * cluster.members[1].config.election_timeout_ticks):
        for node_id, member in cluster.members.items():
            _settle(cluster, node_id, "tick")
            if member.leads and member.core.last_index <= max(begin, member.core.leadership.noop_index):
                _settle(cluster, node_id, "write")
        if not (complaint := _complaint(cluster, begin)) or not has_enough_data(cluster):
            return
    raise Violation("liveness", complaint)


def has_enough_data(cluster: Cluster) -> bool:
    """Whether every configuration that may still count has a quorum without the recovering members."""
    history = cluster.history
    intact = [node_id for node_id, seen in cluster.seen.items() if not seen.is_recovering]
    return len(intact) == len(cluster.seen) or all(
        is_quorum(membership, intact)
        for seen in cluster.seen.values()
        for membership in history.configurations(seen.log, len(history.committed))
    )


def _settle(cluster: Cluster, node_id: int, what: str) -> None:
    in_flight = deque(cluster.take(Event(node_id, what)))
    for _ in range(MESSAGES_MAX):
        if not in_flight:
            return
        in_flight += cluster.take(in_flight.popleft())
    raise Violation("liveness", f"the messages after '{node_id} {what}' never end")


def _complaint(cluster: Cluster, begin: LogIndex) -> str:
    """Return what is not in order yet; "" if nothing."""
    committed = cluster.history.committed
    membership = cluster.history.configuration(committed)
    if len(committed) <= begin:
        return "nothing new is committed"
    if membership.auto_leave:
        return "the joint configuration does not end"
    if not any(membership.is_voter(leader.node_id) for leader in cluster.leaders()):
        return "no voter leads"
    for node_id in sorted(membership.members):
        member = cluster.members[node_id]
        if member.recovering:
            return f"{node_id} does not recover"
        if len(member.applied) <= begin:
            return f"{node_id} does not catch up"
        if not _has_read(member):
            return f"a read at {node_id} does not end"
    return ""


def _has_read(member: Member) -> bool:
    return any(
        read.position == member.last_read and read.index <= len(member.applied) for read in member.reads
    )
