"""For how long a leader takes a member to have been silent."""

from types import SimpleNamespace

from raft import NodeConfig
from raft.runtime.membership.dead_voters import FailureDetector
from raft.runtime.membership.join_rules import Liveness


class Leader:
    """Stands for the core and the transport of member 1. An election timeout has 20 ticks."""

    def __init__(self, timeout_s: float = 10, **heard_ago_ticks: int | None) -> None:
        self.term, self.streams = 1, frozenset()
        self.heard = {1: None, **{int(name[1:]): ticks for name, ticks in heard_ago_ticks.items()}}
        self.detector = FailureDetector(NodeConfig(data_dir="d", dead_voter_timeout_s=timeout_s), self, self)

    def status(self):
        peers = [SimpleNamespace(node_id=i, heard_ago_ticks=ticks) for i, ticks in self.heard.items()]
        return SimpleNamespace(node_id=1, term=self.term, peers=peers)

    def connected(self):
        return self.streams

    def dead_after(self, ticks: int):
        self.detector.liveness()
        for _ in range(ticks):
            self.detector.tick()
        return self.detector.liveness().dead


def test_members_are_grouped_by_their_silence() -> None:
    leader = Leader(n2=19, n3=20, n4=199, n5=200, n6=300, n7=None, n8=300)
    leader.streams = frozenset({2, 3, 8})
    assert leader.detector.liveness() == Liveness(frozenset({1, 2}), frozenset({3, 4, 7}), (6, 5), leader=1)
    assert leader.detector.silent() == {4, 5, 6}


def test_each_term_counts_from_zero() -> None:
    leader = Leader(n2=None)
    assert not leader.dead_after(199)
    leader.term += 1
    assert not leader.dead_after(199)
    assert leader.dead_after(1) == (2,)


def test_a_member_that_never_answers_is_silent_only_since_it_disconnected() -> None:
    leader = Leader(n2=None)
    leader.streams = frozenset({2})
    assert not leader.dead_after(500)
    leader.streams = frozenset()
    assert not leader.dead_after(199)


def test_nobody_is_dead_before_five_election_timeouts() -> None:
    assert Leader(timeout_s=1, n2=99, n3=100).dead_after(0) == (3,)
