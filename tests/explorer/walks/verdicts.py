"""What callers are told about the copies of a write, compared with the disks. Each command has a caller at
every member, who waits in the real AckWaits."""

from collections.abc import Mapping, Sequence

from raft.common.deadlines import Deadlines
from raft.core.acks.types import AckRequirement, AckStage, AckState
from raft.core.ready import Ready
from raft.core.types import Entry, EntryKind, Membership, NodeId
from raft.semisync.requests import AckedResult, AckRequest
from raft.semisync.waits import AckWaits
from raft.testing.checkers.invariants import Violation
from tests.explorer.policies import is_met
from tests.explorer.properties import History, Observation
from tests.explorer.walks.contract import CheckedMember
from tests.raft.core.helpers.notation import show_entry

_REQUESTS = (*[AckRequest()] * 3, AckRequest(replicas=1), AckRequest(replicas=2))


def _request_of(entry: Entry) -> AckRequest:
    return _REQUESTS[entry.index % len(_REQUESTS)]


class _Answers(list[AckedResult]):
    """Stands in for the futures of all callers."""

    set_result = list.append

    def done(self) -> bool:
        return False

    def set_exception(self, error: Exception) -> None:
        """An error promises no copies."""


class MemberWithCallers(CheckedMember):
    """Feeds its waits as raft/semisync/plugin.py does. They never time out."""

    ever_applied_index = 0

    def _boot(self) -> None:
        super()._boot()
        self.answers = _Answers()
        self.waits = getattr(self.tracker, "planted_waits", AckWaits)(
            own_id=self.node_id, clock=float, deadlines=Deadlines(1, 0), want=bool, want_ticks=1
        )
        self.waits.policy_committed(self.core.membership.committed.ack, self.tracker.policy_begin_index)
        self.waits.term_began(self.core.term)

    def take_ready(self) -> Ready:
        ready = super().take_ready()
        if self.views:
            self.waits.progress_reported(self.views.pop())
        if ready.membership is not None:
            self.waits.policy_committed(ready.membership.committed.ack, self.tracker.policy_begin_index)
        if ready.soft_state is not None:
            self.waits.term_began(ready.soft_state.term)
        return ready

    def apply(self) -> Sequence[Entry]:
        entries = super().apply()
        for entry in entries if self.waits.is_needed else ():
            if entry.kind == EntryKind.COMMAND:
                self.waits.begin(entry.index, self.answers, entry, entry, _request_of(entry), 0, 0)
        self.waits.record_applied(entries[-1].index)
        return entries


def check_verdicts(
    member: MemberWithCallers,
    members: Mapping[NodeId, MemberWithCallers],
    seen: Mapping[NodeId, Observation],
    history: History,
) -> None:
    """End the waits that are over. Each answer must be true of a configuration that `member` has committed:
    that of its write, or a later one. Raises Violation."""
    member.ever_applied_index = max(member.ever_applied_index, len(member.applied))
    if member.waits.needs_evaluation and not member.is_batching:
        member.waits.evaluate()
    while member.answers:
        answer = member.answers.pop()
        entry = answer.result
        stored = {node_id for node_id, one in seen.items() if one.has_stored(entry)}
        applied = {node_id for node_id in stored if members[node_id].ever_applied_index >= entry.index}
        leader = dict(history.leaders).get(member.core.term)
        possible = history.configurations(history.committed[: member.core.commit_index], entry.index)
        if not any(_is_true(answer, one, leader, stored, applied) for one in possible):
            verdict = "met" if answer.is_met else "degraded"
            detail = f"{member.node_id} says '{verdict}' of {show_entry(entry)}, which {sorted(stored)} have"
            raise Violation("verdicts_are_true", detail)


def _is_true(
    answer: AckedResult, membership: Membership, leader: NodeId, stored: set[NodeId], applied: set[NodeId]
) -> bool:
    required = membership.ack.policy.requirement
    requested = AckRequirement(_request_of(answer.result).replicas, counts_learners=required.counts_learners)
    if answer.acked > len(stored) or not is_met(requested, membership, leader, stored):
        return False
    if not answer.is_met:
        return membership.ack.state is not AckState.SYNC
    if required.replicas and leader in membership.voters - stored:
        return False
    return is_met(required, membership, leader, applied if required.stage is AckStage.APPLIED else stored)
