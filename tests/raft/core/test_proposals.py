"""Commands are appended once, and only as many as fit into the leader's memory."""

import pytest

from raft.core.duplicates import TRACKED_REQUESTS_MAX, SeenRequests
from raft.core.errors import DropReason, Overloaded
from raft.core.messages import (
    AppendEntriesReply,
    Message,
    Propose,
    ProposeReply,
)
from tests.raft.core.helpers.node import ELECTION_TICKS
from tests.raft.core.helpers.one_node import heartbeat, leader, of_kind


def forwarded(request_id: int, *payloads: bytes, sender: int = 2, run_id: int = 7) -> Message:
    return Propose(sender, 1, 1, request_id=request_id, run_id=run_id, payloads=payloads or (b"x",))


def test_a_repeated_batch_is_appended_once() -> None:
    node = leader()
    before = node.core.last_index
    for request_id in (1, 2, 1, 2, 3, 1):
        node.step(forwarded(request_id, b"%d" % request_id))
    assert node.core.last_index == before + 3


def test_each_member_and_run_has_its_own_request_ids() -> None:
    node = leader()
    before = node.core.last_index
    node.step(forwarded(1))
    node.step(forwarded(1, sender=3))
    node.step(forwarded(1, run_id=8))
    assert node.core.last_index == before + 3
    # A recorded message of the former run is not accepted again after the new run began.
    node.step(forwarded(1, run_id=7))
    assert node.core.last_index == before + 3


def test_a_refused_batch_is_not_appended_when_its_copy_comes() -> None:
    """Its sender was told that it was not applied, and has proposed it again."""
    node = leader(uncommitted_bytes_max=100)
    node.step(forwarded(1, b"x" * 80))
    before = node.core.last_index
    replies = of_kind(ProposeReply, node.step(forwarded(2, b"y" * 80)))
    assert [(reply.request_id, reply.reason) for reply in replies] == [(2, DropReason.OVERLOADED)]
    node.step(AppendEntriesReply(2, 1, node.core.term, rejected=False, match_index=before))
    assert node.core.commit_index == before
    node.step(forwarded(2, b"y" * 80))
    assert node.core.last_index == before


def test_few_request_ids_are_remembered_and_forgotten_ones_count_as_seen() -> None:
    seen = SeenRequests()
    for request_id in range(2, 3 * TRACKED_REQUESTS_MAX):
        assert seen.add(request_id)
        assert len(seen._above) <= TRACKED_REQUESTS_MAX
    assert not seen.add(1)
    assert not seen.add(3 * TRACKED_REQUESTS_MAX - 1)


def test_a_former_leader_does_not_refuse_a_copy_of_an_appended_batch() -> None:
    """Refused means that the batch is in no log: the sender proposes it again, and it could be applied twice.
    So a former leader must not refuse it, whether it stepped down in the same term or a later one, or came
    back from a crash."""
    batch = Propose(2, 1, 1, request_id=1, run_id=7, payloads=(b"x",))
    for later_term in (0, 2):
        node = leader(check_quorum=1)
        node.step(batch)
        assert node.core.last_index == 2
        if later_term:
            node.step(heartbeat(3, 1, later_term))
        else:
            node.tick(ELECTION_TICKS)
        assert not node.leads
        assert node.step(batch) == []
        node.crash()
        node.restart()
        assert node.step(batch) == []
        assert node.core.last_index == 2


LIMIT_BYTES = 10_000


def test_entries_that_wait_for_the_leaders_own_disk_are_bounded() -> None:
    """Entries that the others have committed stay in the leader's memory until its own disk has them."""
    node = leader(size=3, uncommitted_bytes_max=LIMIT_BYTES)
    core = node.core

    def propose_until_refused() -> None:
        for _ in range(1000):
            core.propose([b"x" * 1000])
            while node.has_ready:
                node.take_ready()  # the log writer is busy
            for peer in (2, 3):
                core.step(AppendEntriesReply(peer, 1, core.term, rejected=False, match_index=core.last_index))

    with pytest.raises(Overloaded):
        propose_until_refused()
    assert core.last_index - core.stable_index <= 2 * LIMIT_BYTES // 1000
    node.settle()
    assert core.stable_index == core.last_index
    core.propose([b"x"])  # it has caught up
