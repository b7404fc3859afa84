"""How entries and commit indexes reach the followers, and how the leader treats their answers."""

from dataclasses import replace

import pytest

from raft.core.errors import InvariantViolation
from raft.core.messages import (
    AckInterest,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    Propose,
    RequestVoteReply,
)
from raft.core.ready import MessagesLost
from raft.core.types import (
    ENTRY_OVERHEAD_BYTES,
    LogIndex,
    NodeId,
)
from tests.raft.core.helpers.node import Node, voters
from tests.raft.core.helpers.one_node import (
    accept,
    append,
    candidate,
    heard,
    heartbeat,
    leader,
    leader_in,
    member,
    of_kind,
    the,
)


def test_an_acknowledgement_in_our_own_name_commits_nothing() -> None:
    """If a peer sent a message in our name, it would count as our own disk's acknowledgement."""
    node = leader()
    node.core.propose([b"a"])
    sent = node.raw.ready()
    assert sent.append is not None
    node.core.step(AppendEntriesReply(1, 1, 1, rejected=False, match_index=2))
    node.core.step(AppendEntriesReply(2, 1, 1, rejected=False, match_index=2))
    assert node.core.commit_index < 2


def test_an_append_in_our_own_name_is_no_second_leader() -> None:
    node = leader()
    node.step(append(1, 1, node.core.term, (0, 0), 1))
    assert node.leads


def test_entries_older_than_the_previous_one_are_ignored() -> None:
    """The codec checks only the entries. Only the core can see that they are older than prev_term."""
    node = member(log=(3,), term=3)
    node.step(append(2, 1, 4, (1, 3), 2))
    assert node.log_terms() == [3]
    node.step(append(2, 1, 4, (1, 3), 4))
    assert node.log_terms() == [3, 4]


def test_an_election_sends_the_empty_entry_once() -> None:
    """An additional heartbeat was answered before the disk had the entry, and the answer made the leader send
    the entry to each follower again."""
    node = candidate()
    sent = node.step(RequestVoteReply(2, 1, 1, granted=True))
    assert len(of_kind(AppendEntries, sent)) == 2
    assert not of_kind(Heartbeat, sent)


def test_an_append_that_begins_before_the_commit_index_is_used() -> None:
    """The follower once dropped the rest of it too. The leader counted that as in flight, and sent nothing
    until a heartbeat's answer showed the gap."""
    node = member()
    node.step(append(2, 1, 1, (0, 0), 1, 1, 1, commit=2))
    reply = the(AppendEntriesReply, node.step(append(2, 1, 1, (0, 0), 1, 1, 1, 1, 1, commit=4)))
    assert reply.match_index == 5
    assert node.core.commit_index == 4
    assert [entry.index for entry in node.applied] == [1, 2, 3, 4]


def test_two_leaders_in_one_term_end_the_process() -> None:
    node = member()
    node.step(heartbeat(2, 1, 1))
    with pytest.raises(InvariantViolation, match="two leaders in term 1: 2 and 3"):
        node.step(heartbeat(3, 1, 1))


def test_a_ready_has_one_append_per_member_however_far_behind() -> None:
    """Reading and packing a whole window of old entries at once blocked the loop for 0.2 s."""
    node = leader(log=(1,) * 200, append_bytes_max=10 * (ENTRY_OVERHEAD_BYTES + 3))
    node.core.step(AppendEntriesReply(2, 1, node.core.term, rejected=False, match_index=1))
    sent: list[LogIndex] = []
    appends_sent = 0
    while node.raw.has_ready():
        appends = [m for m in of_kind(AppendEntries, node.take_ready().messages) if m.to == 2]
        assert len(appends) <= 1
        appends_sent += len(appends)
        sent += [entry.index for m in appends for entry in m.entries]
    assert sent == list(range(2, node.core.last_index + 1))
    assert appends_sent > 10


@pytest.mark.parametrize("is_refused", [False, True])
def test_the_window_never_exceeds_its_limit(is_refused: bool) -> None:
    """Known bug 34 (hashicorp/raft #541): only acknowledgements make room, neither heartbeats nor other
    answers."""
    node = leader(inflight_messages_max=2, append_bytes_max=1)
    node.step(AppendEntriesReply(2, 1, 1, rejected=False, match_index=1))
    sent = 0
    for _ in range(20):
        node.core.propose([b"a"])
        messages = [*node.settle(), *node.tick(), *node.step(HeartbeatReply(2, 1, 1))]
        if is_refused:
            # A stale refusal: the entry has been acknowledged since.
            messages += node.step(AppendEntriesReply(2, 1, 1, rejected=True, reject_index=1))
        sent += len([m for m in of_kind(AppendEntries, messages) if m.to == 2 and m.entries])
    assert sent == 2
    more = node.step(AppendEntriesReply(2, 1, 1, rejected=False, match_index=2))
    assert len([m for m in of_kind(AppendEntries, more) if m.to == 2 and m.entries]) == 1


def notice(index: int, term: int, prev_term: int) -> AppendEntries:
    return replace(append(2, 1, term, (index, prev_term), commit=index), needs_no_reply=True)


def leader_with_two_entries() -> Node:
    """Both entries are committed and in all logs."""
    node = leader()
    node.core.propose([b"a"])
    node.settle()
    accept(node, 2, 1)
    accept(node, 3, 1)
    return node


def test_a_follower_does_not_answer_a_commit_notice() -> None:
    node = member(log=(1, 1), term=1)
    assert node.step(notice(2, 1, 1)) == []
    assert node.core.commit_index == 2


def test_a_follower_refuses_a_commit_notice_if_an_entry_is_missing() -> None:
    node = member(log=(1,), term=1)
    reply = the(AppendEntriesReply, node.step(notice(2, 1, 1)))
    assert (reply.rejected, reply.reject_index) == (True, 2)
    assert node.core.commit_index == 0


def test_only_commit_notices_need_no_answer() -> None:
    node = leader_with_two_entries()
    sent = [m for m in accept(node, 2, 2) if isinstance(m, AppendEntries)]
    assert {m.to: m.needs_no_reply for m in sent if not m.entries} == {2: True, 3: True}
    node.core.propose([b"b"])
    sent = of_kind(AppendEntries, node.settle())
    assert [(len(m.entries), m.needs_no_reply) for m in sent] == [(1, False), (1, False)]


def notices(sent: list[Message]) -> dict[NodeId, LogIndex]:
    """The commit indexes that are told without entries."""
    return {m.to: m.commit_index for m in of_kind(AppendEntries, sent) if not m.entries}


def leader_that_delays_commits() -> Node:
    return leader_in(voters(1, 2, 3), delays_commits=True)


def test_a_delayed_commit_travels_with_the_next_append() -> None:
    node = leader_that_delays_commits()
    node.raw.propose([b"a"])
    node.settle()
    assert notices(accept(node, 2, 2)) == {}
    assert node.core.commit_index == 2
    node.raw.propose([b"b"])
    sent = of_kind(AppendEntries, node.settle())
    assert [(m.to, len(m.entries), m.commit_index) for m in sent] == [(2, 1, 2), (3, 1, 2)]
    assert node.fire_timers() == []


def test_a_delayed_commit_is_told_when_its_timer_fires() -> None:
    node = leader_that_delays_commits()
    node.raw.propose([b"a"])
    node.settle()
    accept(node, 2, 2)
    assert notices(node.fire_timers()) == {2: 2, 3: 2}
    assert not node.timers


def test_a_commit_for_which_a_follower_may_wait_is_not_delayed() -> None:
    node = leader_that_delays_commits()
    node.step(Propose(2, 1, 1, request_id=1, run_id=7, payloads=[b"a"]))
    node.raw.propose([b"own"])
    node.settle()
    assert notices(accept(node, 2, 2)) == {2: 2, 3: 2}
    assert notices(accept(node, 2, 3)) == {}, "but that of our own command is"
    node.step(AckInterest(3, 1, 1, wants_applied=True))
    node.raw.propose([b"own"])
    node.settle()
    assert notices(accept(node, 2, 4)) == {2: 4, 3: 4}


def test_a_lost_acknowledgement_is_requested_after_a_heartbeat() -> None:
    node = leader_with_two_entries()
    accept(node, 2, 2)
    asked = the(AppendEntries, heard(node, 3))
    assert (asked.to, asked.entries, asked.needs_no_reply) == (3, (), False)


@pytest.mark.parametrize(("size", "repeated"), [(10, 2), (100_000, 1)])
def test_a_large_probe_is_not_repeated_while_it_may_be_on_its_way(size: int, repeated: int) -> None:
    node = leader()
    node.core.step(AppendEntriesReply(2, 1, 1, rejected=False, match_index=1))
    node.core.propose([bytes(size)])
    node.raw.ready()
    node.report(MessagesLost(2))
    (probe,) = [each for each in node.raw.ready().messages if each.to == 2]
    assert probe.entries[-1].index == 2
    node.core.step(HeartbeatReply(2, 1, 1))
    (again,) = [each for each in node.raw.ready().messages if each.to == 2]
    assert again.prev_index + len(again.entries) == repeated
