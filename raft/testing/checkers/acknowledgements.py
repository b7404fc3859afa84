"""Checks the acknowledgements that raft.Node reports to the callers of writes (ADR 0015).

A write's result reports that the requested acknowledgements arrived, that the policy degraded, or that
acknowledgements are missing. Each result is checked against all members' disks and the configurations
committed since the write. Entries that were appended but not synced do not count.
"""

from itertools import product

from raft.core.acks.policy import AckView, policy_index
from raft.core.acks.types import AckPolicy, AckRequirement, AckState, OnTimeout
from raft.core.changes import counting
from raft.core.messages import MemberAcks
from raft.core.types import Entry, Membership, NodeId
from raft.semisync.requests import AckedResult, AckRequest, PolicyUnmet
from raft.testing.checkers.invariants import Violation
from raft.testing.checkers.linearizability import Operation
from raft.testing.world.interface import World


class AckChecker:
    """Verifies each write's reported acknowledgements against the members' disks."""

    def __init__(self, world: World) -> None:
        self._world = world

    def check_answer(self, write: Operation, ack_request: AckRequest | None, answer: object) -> None:
        """Check the answer to a write that was applied. `answer` is AckedResult, PolicyUnmet, or the bare
        result if no acks were requested. Raises Violation."""
        index = self._world.answers.index_of(write)
        if index is None:
            return  # AnswerChecker reports a write that is missing from the log
        entry = self._world.cluster.committed[index]
        counts = self._world.counts
        if isinstance(answer, PolicyUnmet):
            counts["writes_unmet" if answer.is_known else "writes_met_unknown"] += 1
            if answer.is_known:
                self._check_unmet(entry, ack_request or AckRequest(), answer)
        elif isinstance(answer, AckedResult):
            counts["writes_met" if answer.is_met else "writes_lifted"] += 1
            self._check_acked(entry, ack_request or AckRequest(), answer)
        elif not self._is_met(entry) and not self._is_degraded(entry):
            raise self._violation(entry, "was acknowledged, but the policy was neither met nor degraded")

    # Ground truth

    def _holders(self, entry: Entry) -> frozenset[NodeId]:
        cluster = self._world.cluster
        return frozenset(member for member in cluster.nodes if cluster.is_durable_on(member, entry))

    def _possible_leaders(self, entry: Entry) -> set[NodeId]:
        """Return the leaders whose reports may have been used to evaluate the entry."""
        return {leader for term, leader in self._world.cluster.leaders.items() if term >= entry.term}

    def _other_holders(self, entry: Entry) -> frozenset[NodeId]:
        return max(
            (self._holders(entry) - {leader} for leader in sorted(self._possible_leaders(entry))), key=len
        )

    def _policies(self, entry: Entry) -> list[tuple[AckPolicy, AckState]]:
        """Return the policies that may have been in force when the entry was evaluated."""
        memberships = self._world.cluster.configurations.since(entry.index)
        return [(membership.ack.policy, membership.ack.state) for membership in memberships]

    def _memberships(self, entry: Entry) -> list[Membership]:
        return self._world.cluster.configurations.since(entry.index)

    def _is_met(self, entry: Entry, ack_request: AckRequest | None = None) -> bool:
        return any(
            self._satisfies(entry, policy.requirement, ack_request) for policy, _ in self._policies(entry)
        )

    def _satisfies(
        self, entry: Entry, required: AckRequirement, ack_request: AckRequest | None = None
    ) -> bool:
        """Return whether the entry is durable on enough members. (A crash can undo an apply.)"""
        member_acks = {m: MemberAcks(m, entry.index, entry.index, True) for m in self._holders(entry)}
        for leader, membership in product(self._possible_leaders(entry), self._memberships(entry)):
            others = member_acks.keys() - {leader}
            view = AckView(entry.term, leader, membership, member_acks)
            is_met = required.is_empty or policy_index(required, view) >= entry.index
            requested = 0 if ack_request is None else ack_request.replicas
            if is_met and len(others & counting(required, membership)) >= requested:
                return True
        return False

    def _is_degraded(self, entry: Entry) -> bool:
        return any(
            policy.is_on and policy.on_timeout is OnTimeout.DEGRADE and state is not AckState.SYNC
            for policy, state in self._policies(entry)
        )

    # Reported results

    def _check_acked(self, entry: Entry, ack_request: AckRequest, answer: AckedResult) -> None:
        others = self._other_holders(entry)
        if (answer.index, answer.term) != (entry.index, entry.term):
            raise self._violation(entry, f"is reported as entry {answer.index} of term {answer.term}")
        if answer.acked > len(others):
            raise self._violation(entry, f"is reported on {answer.acked} members, but is on {sorted(others)}")
        # If the policy is not met, `acked` still counts at the policy's stage, which may be APPLIED.
        received = answer.acked if answer.is_met else len(others)
        if answer.needed < ack_request.replicas or received < ack_request.replicas:
            raise self._violation(
                entry, f"needed {ack_request.replicas}, and got {received} of {answer.needed}"
            )
        if answer.is_met and not self._is_met(entry, ack_request):
            raise self._violation(
                entry, f"is reported as met by {answer.acked} of {answer.needed}, but is not met"
            )
        if not answer.is_met and not self._is_degraded(entry):
            raise self._violation(entry, "is acknowledged as not met, but no committed policy allows that")

    def _check_unmet(self, entry: Entry, ack_request: AckRequest, answer: PolicyUnmet) -> None:
        others = self._other_holders(entry)
        if answer.acked > len(others):
            raise self._violation(entry, f"is reported on {answer.acked} members, but is on {sorted(others)}")
        is_required = ack_request.asks or any(policy.is_on for policy, _ in self._policies(entry))
        if not is_required:
            raise self._violation(entry, "is reported as unmet, but no acknowledgement was required")

    def _violation(self, entry: Entry, text: str) -> Violation:
        leader = self._world.cluster.leaders[entry.term]
        holders = sorted(self._holders(entry))
        policies = [(str(policy), state.value) for policy, state in self._policies(entry)]
        return Violation(
            "acknowledged_as_said",
            f"entry {entry.index} of term {entry.term} (leader {leader}), durable on {holders}: {text};"
            f" policies since that entry: {policies}",
        )
