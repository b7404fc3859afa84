"""What must hold in every state: the five properties of the paper's Figure 3, and some of our own.

They see only `Observation`s, and count quorums with the simulator's code, not with the core's.
"""

from collections.abc import Collection, Sequence
from itertools import zip_longest
from typing import NamedTuple

from raft.core.acks.types import AckState, WaitPoint
from raft.core.ready import ReadState
from raft.core.types import Entry, EntryKind, LogIndex, Membership, NodeId, Term
from raft.testing.checkers.configurations import quorum_value
from raft.testing.checkers.invariants import Violation
from tests.explorer.policies import is_met
from tests.raft.core.helpers.node import decode_membership
from tests.raft.core.helpers.notation import show_entry

Log = tuple[Entry, ...]
"""Always from index 1 on: a snapshot stands for the entries that it has applied."""

_MEMBERSHIP = int(EntryKind.MEMBERSHIP)


def holds(log: Log, entry: Entry) -> bool:
    return entry.index <= len(log) and log[entry.index - 1] == entry


def last_position(log: Log) -> tuple[Term, LogIndex]:
    return (log[-1].term, len(log)) if log else (0, 0)


def is_quorum(membership: Membership, node_ids: Collection[NodeId]) -> bool:
    return bool(quorum_value(membership, node_ids.__contains__))


class Proposal(NamedTuple):
    """A command, and the only term in which it may be appended."""

    payload: bytes
    term: Term


class Observation(NamedTuple):
    """What the properties see of one member."""

    node_id: NodeId
    run: int
    leader_term: Term
    """The term that it leads; 0 if it does not lead."""
    log: Log
    durable: Log
    commit_index: LogIndex
    applied: Log
    is_recovering: bool
    before_loss: frozenset[Entry]
    """Everything that was durable when it lost data. It may have acknowledged all of that."""
    last_read: int
    reads: tuple[ReadState, ...]
    proposals: frozenset[Proposal]
    """What its callers have proposed in all its runs, unless they were told that it was refused."""
    copies: tuple[tuple[NodeId, LogIndex], ...]
    """How much of its committed log it believes each member to have, when it judges writes."""

    def has_stored(self, entry: Entry) -> bool:
        return holds(self.durable, entry) or entry in self.before_loss

    def has_promised(self, entry: Entry) -> bool:
        """Whether it may count for a commit of `entry`. While it recovers, only its former promises count."""
        return entry in self.before_loss if self.is_recovering else holds(self.durable, entry)


class Read(NamedTuple):
    node_id: NodeId
    position: int
    committed_index: LogIndex
    """What was committed anywhere when the read began. Clients may have been told of all of it."""


class History(NamedTuple):
    """What the properties remember of the past."""

    initial: Membership
    leaders: frozenset[tuple[Term, NodeId]] = frozenset()
    committed: Log = ()
    commit_terms: tuple[Term, ...] = ()
    """For each committed entry, the term in which it was committed."""
    waiting_reads: frozenset[Read] = frozenset()

    def configuration(self, log: Log) -> Membership:
        """Return the newest configuration of `log`."""
        for entry in reversed(log):
            if entry.kind == _MEMBERSHIP:
                return decode_membership(entry.data)
        return self.initial

    def configurations(self, log: Log, index: LogIndex) -> list[Membership]:
        """Return the configuration of `log` at `index`, and all later ones."""
        later = [decode_membership(entry.data) for entry in log[index:] if entry.kind == _MEMBERSHIP]
        return [self.configuration(log[:index]), *later]


def check_step(
    history: History, before: Observation, after: Observation, members: Sequence[Observation]
) -> History:
    """Check a step of one member, and return the longer history. `members` are all of them, after the step.
    Raises Violation."""
    if after.leader_term and after.leader_term != before.leader_term:
        election_safety(history, after)
        history = history._replace(leaders=history.leaders | {(after.leader_term, after.node_id)})
    if entries := after.log[len(history.committed) : after.commit_index]:
        history = history._replace(
            committed=history.committed + entries,
            commit_terms=history.commit_terms + (after.leader_term or entries[-1].term,) * len(entries),
        )
        holders = [member.node_id for member in members if member.has_promised(entries[-1])]
        commit_has_a_quorum(history, before, after, holders)
        ack_policy_is_met(history, after, holders)
        if not (before.leader_term or after.leader_term):
            leader_commits_changes_first(after, entries)
    leader_append_only(before, after)
    state_machine_safety(history, after)
    commands_were_proposed(before, after, members)
    refused_commands_are_in_no_log(before, after, members)
    if after.copies != before.copies:
        copies_exist(after, members)
    if after.log != before.log:
        for member in members:
            log_matching(after, member)
    for member in members if entries else [after]:
        leader_completeness(history, member)
        recovery_is_complete(history, member)
    if entries or (after.durable, after.is_recovering) != (before.durable, before.is_recovering):
        for member in members:
            only_complete_logs_can_win(history, member, members)
    return _follow_reads(history, before, after)


def election_safety(history: History, leader: Observation) -> None:
    """A term is won at most once."""
    for term, earlier in history.leaders:
        if term == leader.leader_term:
            raise Violation("election_safety", f"{leader.node_id} wins term {term}, which {earlier} has won")


def leader_append_only(before: Observation, after: Observation) -> None:
    if 0 < before.leader_term == after.leader_term and after.log[: len(before.log)] != before.log:
        raise Violation("leader_append_only", f"leader {after.node_id} removes entries from its log")


def log_matching(one: Observation, other: Observation) -> None:
    index = min(len(one.log), len(other.log))
    while index and one.log[index - 1].term != other.log[index - 1].term:
        index -= 1
    if one.log[:index] != other.log[:index]:
        detail = f"{one.node_id} and {other.node_id} differ at or before {show_entry(one.log[index - 1])}"
        raise Violation("log_matching", detail)


def leader_completeness(history: History, member: Observation) -> None:
    if not member.leader_term or member.log[: len(history.committed)] == history.committed:
        return
    for entry, term in zip(history.committed, history.commit_terms, strict=True):
        if member.leader_term > term and not holds(member.log, entry):
            detail = f"{member.node_id} leads term {member.leader_term} without {show_entry(entry)}"
            raise Violation("leader_completeness", detail)


def state_machine_safety(history: History, member: Observation) -> None:
    for log in (member.log[: member.commit_index], member.applied):
        if log != history.committed[: len(log)]:
            entry = next(own for own, agreed in zip_longest(log, history.committed) if own != agreed)
            detail = f"{member.node_id} takes {show_entry(entry)} for committed, and it is not"
            raise Violation("state_machine_safety", detail)


def commands_were_proposed(before: Observation, leader: Observation, members: Sequence[Observation]) -> None:
    """A command is appended at most once, and only in the term for which it was proposed."""
    for entry in leader.log[len(before.log) :] if leader.leader_term else ():
        if entry.kind != EntryKind.COMMAND:
            continue
        is_proposed = any((entry.data, entry.term) in member.proposals for member in members)
        if not is_proposed or any(other.data == entry.data for other in leader.log[: entry.index - 1]):
            detail = f"{leader.node_id} appends {show_entry(entry)} again, too late, or after its refusal"
            raise Violation("commands_were_proposed", detail)


def refused_commands_are_in_no_log(
    before: Observation, after: Observation, members: Sequence[Observation]
) -> None:
    for payload, _ in sorted(before.proposals - after.proposals):
        if any(entry.data == payload for member in members for entry in member.log):
            detail = f"{after.node_id} is told that {payload.decode()} was refused, and it was appended"
            raise Violation("refused_commands_are_in_no_log", detail)


def only_complete_logs_can_win(history: History, member: Observation, members: Sequence[Observation]) -> None:
    """If all members restarted now, none could be elected without a committed entry. This finds a lost write
    even if the model has no budget left for that election."""
    if member.is_recovering or not history.committed or holds(member.durable, history.committed[-1]):
        return
    votes = [
        voter.node_id
        for voter in members
        if not voter.is_recovering and last_position(voter.durable) <= last_position(member.durable)
    ]
    membership = history.configuration(member.durable)
    if membership.is_voter(member.node_id) and is_quorum(membership, votes):
        detail = f"{votes} could elect {member.node_id} without {show_entry(history.committed[-1])}"
        raise Violation("only_complete_logs_can_win", detail)


def recovery_is_complete(history: History, member: Observation) -> None:
    """A member that has recovered has every committed entry that it had before the loss."""
    if member.is_recovering or not member.before_loss:
        return
    for entry in reversed(history.committed):
        if holds(member.durable, entry):
            return
        if entry in member.before_loss:
            detail = f"{member.node_id} has recovered without {show_entry(entry)}"
            raise Violation("recovery_is_complete", detail)


def commit_has_a_quorum(
    history: History, before: Observation, member: Observation, holders: list[NodeId]
) -> None:
    """An entry is committed only by a quorum of a configuration that was the leader's newest in this step,
    or when it made the offer by which a follower commits."""
    if before.leader_term or member.leader_term:
        possible = history.configurations(member.log, max(len(before.log), len(history.committed)))
    else:
        possible = [history.configuration(history.committed)]
    if not any(is_quorum(membership, holders) for membership in possible):
        detail = f"{show_entry(history.committed[-1])} is committed, and only {holders} have it"
        raise Violation("commit_has_a_quorum", detail)


def ack_policy_is_met(history: History, leader: Observation, holders: list[NodeId]) -> None:
    """Under `before_apply`, a commit ends at a command only if the policy is met or has degraded."""
    entry = history.committed[-1]
    membership = history.configuration(history.committed)
    ack = membership.ack
    if entry.kind != EntryKind.COMMAND or not ack.policy.is_on or ack.state is AckState.DEGRADED:
        return
    if ack.policy.wait_point is WaitPoint.BEFORE_APPLY and not is_met(
        ack.policy.requirement, membership, leader.node_id, set(holders)
    ):
        raise Violation("ack_policy_is_met", f"{show_entry(entry)} is committed, and only {holders} have it")


def copies_exist(judge: Observation, members: Sequence[Observation]) -> None:
    """Whoever counts a member's copy of a committed entry towards an ack policy is right about it."""
    copies = dict(judge.copies)
    for member in members:
        if (index := copies.get(member.node_id)) and not member.has_stored(judge.log[index - 1]):
            raise Violation("copies_exist", f"{judge.node_id} counts on {member.node_id} for index {index}")


def leader_commits_changes_first(follower: Observation, entries: Log) -> None:
    """Whoever is told that a change is complete may ask the leader for the next one."""
    if any(entry.kind == _MEMBERSHIP for entry in entries):
        raise Violation(
            "leader_commits_changes_first", f"{follower.node_id} commits a change before its leader"
        )


def read_index_is_committed(history: History, read: Read, index: LogIndex) -> None:
    """Otherwise the next leader's log may end before that index, and the read would wait forever."""
    if index > len(history.committed):
        raise Violation("read_index_is_committed", f"{read.node_id} reads at index {index}")


def reads_are_linearizable(read: Read, index: LogIndex) -> None:
    """A read sees everything that was committed before it began."""
    if index < read.committed_index:
        detail = (
            f"{read.node_id} reads at index {index}, although {read.committed_index} was committed before"
        )
        raise Violation("reads_are_linearizable", detail)


def _follow_reads(history: History, before: Observation, after: Observation) -> History:
    if not history.waiting_reads and after.last_read == before.last_read:
        return history
    own = {read for read in history.waiting_reads if read.node_id == after.node_id}
    waiting = set(history.waiting_reads - own)
    if after.run != before.run:
        own.clear()
    elif after.last_read > before.last_read:
        own.add(Read(after.node_id, after.last_read, len(history.committed)))
    for read in own:
        if indexes := [index for position, index in after.reads if position >= read.position]:
            reads_are_linearizable(read, min(indexes))
            read_index_is_committed(history, read, min(indexes))
        else:
            waiting.add(read)
    return history._replace(waiting_reads=frozenset(waiting))
