"""What a core promises to its driver (raft/core/ready.py), checked at each Ready and each write.

A broken promise loses data only if a crash comes at the worst moment. These checks need no crash.
"""

from collections.abc import Sequence

from raft.core.messages import AppendEntriesReply, Message, RequestVote, RequestVoteReply
from raft.core.ready import Ready, Role, StorageAppend
from raft.core.types import NO_NODE, NodeId
from raft.testing.checkers.invariants import Violation
from tests.explorer.member import Member
from tests.explorer.properties import History, Observation, last_position
from tests.raft.core.helpers.notation import show_hard_state, show_membership, show_message


class CheckedMember(Member):
    """A member whose driver distrusts its core."""

    def _boot(self) -> None:
        super()._boot()
        self.told_role = (self.core.role, self.core.leader, self.core.term)
        self.told_membership = self.core.membership

    def take_ready(self) -> Ready:
        ready = super().take_ready()
        self.told_role = ready.soft_state or self.told_role
        self.told_membership = ready.membership or self.told_membership
        self._promises_are_durable(ready.messages)
        if self.recovering and not self.core.is_recovering:
            raise Violation(
                "recovery_ends_on_disk", f"{self.node_id} takes part before its recovery is durable"
            )
        if ready.apply:
            entries = ready.apply
            if (
                entries[-1].index > self.disk.last_index
                or self.disk.term(entries[-1].index) != entries[-1].term
            ):
                raise Violation("applied_is_durable", f"{self.node_id} applies {entries[-1].index} too early")
        return ready

    def sync(self) -> Sequence[Message]:
        replies = super().sync()
        self._promises_are_durable(replies)
        return replies

    def _write(self, append: StorageAppend) -> None:
        old, new = self.hard_state, append.hard_state or self.hard_state
        if new.term < old.term or (new.term == old.term and old.voted_for not in (NO_NODE, new.voted_for)):
            detail = f"{self.node_id} writes {show_hard_state(new)} over {show_hard_state(old)}"
            raise Violation("one_vote_a_term", detail)
        if not append.must_sync and (
            append.entries or append.snapshot or append.ends_recovery or new[:2] != old[:2]
        ):
            raise Violation("writes_are_synced", f"{self.node_id} writes without a sync")
        super()._write(append)

    def _promises_are_durable(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if not self._is_durable(message):
                detail = f"{show_message(message)} leaves with {show_hard_state(self.hard_state)} on disk"
                raise Violation("promises_are_durable", detail)

    def _is_durable(self, message: Message) -> bool:
        """Whether a crash cannot take back what `message` says. A later term ends every promise."""
        match message:
            case RequestVote():
                is_open = self.core.role is Role.CANDIDATE and self.core.term == message.term
                has_log = last_position(self._durable_log()) == (message.last_term, message.last_index)
                return self._has_voted(message.term, self.node_id) and (has_log or not is_open)
            case RequestVoteReply(granted=True):
                return self._has_voted(message.term, message.to)
            case AppendEntriesReply(rejected=False):
                return (self.hard_state.term, self.disk.last_index) >= (message.term, message.match_index)
        return True

    def _has_voted(self, term: int, candidate: NodeId) -> bool:
        return self.hard_state.term > term or self.hard_state[:2] == (term, candidate)


def check_driver_is_told(member: CheckedMember, seen: Observation, history: History) -> None:
    """Check that the core, its disk and its Readys agree. Raises Violation."""
    core, node_id = member.core, member.node_id
    if not core.log.is_restoring and seen.log[: core.stable_index] != seen.durable[: core.stable_index]:
        raise Violation("stable_is_durable", f"{node_id} takes index {core.stable_index} for durable")
    if core.log.last_term > core.term:
        raise Violation("term_covers_the_log", f"{node_id} is in term {core.term}, and its log is later")
    if member.is_batching:
        return
    in_memory = (core.term, core.voted_for, seen.log, core.is_recovering)
    if not member.writes and in_memory != (*member.hard_state[:2], seen.durable, member.recovering):
        raise Violation("everything_is_written", f"the disk of {node_id} differs from its core, for good")
    if member.told_role != (core.role, core.leader, core.term):
        raise Violation("role_is_reported", f"{node_id} has not reported that it is {core.role.value}")
    told = member.told_membership
    for membership, log in ((told.effective, seen.log), (told.committed, seen.log[: seen.commit_index])):
        if membership != history.configuration(log):
            detail = f"{node_id} reports {show_membership(membership)} for index {len(log)}"
            raise Violation("configuration_follows_the_log", detail)
