"""The rules of ADR 0051 on offers, held reads and ack reports, in the form of those in rules.py."""

from raft.core.types import LogIndex
from tests.explorer.properties import last_position
from tests.explorer.walks.evidence import Evidence, Transition


def usable_part(step: Transition, offered_index: LogIndex) -> LogIndex:
    """Return how far an offer of its term lets a follower commit."""
    term, index = last_position(step.after.durable[:offered_index])
    return index if term == step.member.core.term and not step.after.is_recovering else 0


def offers_are_remembered(step: Transition, evidence: Evidence) -> str | None:
    """Reads and the quiet period depend on a leader's highest offer."""
    core = step.member.core
    index = evidence.offers.get(core.term)
    if index and (core.leadership.read_index < index or core.follower_commit.last_offer < (core.term, index)):
        return f"forgets its offer of index {index}"
    return None


def offers_were_made(step: Transition, evidence: Evidence) -> str | None:
    core = step.member.core
    index = core.follower_commit.received_index
    is_made = index <= evidence.heard[core.node_id, core.term].offered_index
    return None if is_made else f"relies on an offer of index {index} in term {core.term}"


def offers_are_taken(step: Transition, evidence: Evidence) -> str | None:
    """A follower commits as soon as it may. Heartbeats would hide a delay from the check of liveness."""
    core = step.member.core
    offered_index = evidence.heard[core.node_id, core.term].taken_offers.get(core.run_id, 0)
    if offered_index > core.commit_index and usable_part(step, offered_index) > core.commit_index:
        return f"ignores the offer of index {offered_index}"
    return None


def follower_reads_as_answered(step: Transition, evidence: Evidence) -> str | None:
    """A follower's read needs an answer for its run and position. If that names an offer, the read waits
    until the offer is committed here."""
    for position, index in step.after.reads[len(step.before.reads) :]:
        if not (step.before.leader_term or step.stance.is_batching) and not any(
            answer.position >= position
            and index >= max(answer.index, answer.offered_index)
            and step.after.commit_index >= answer.offered_index
            for answer in reversed(evidence.read_answers[step.member.core.run_id])
        ):
            return f"reads up to position {position} at index {index}"
    return None


def held_reads_are_released(step: Transition, evidence: Evidence) -> str | None:
    """A read that waits for an offer ends with its commit. Retries would hide a delay."""
    follower = step.after
    confirmed = follower.reads[-1].position if follower.reads else 0
    for answer in () if step.member.is_batching else evidence.held_answers[follower.node_id]:
        if answer.offered_index <= follower.commit_index and answer.position > confirmed:
            return f"still holds the reads up to position {answer.position}"
    return None


def held_reads_were_answered(step: Transition, evidence: Evidence) -> str | None:
    core = step.member.core
    for index, position in core.reads.held.items():
        answers = reversed(evidence.read_answers[core.run_id])
        if not any(
            (one.term, one.offered_index, one.position) == (core.term, index, position) for one in answers
        ):
            return f"holds the reads up to position {position} for index {index}"
    return None


def copies_are_known(step: Transition, evidence: Evidence) -> str | None:
    """A follower counts on what this term's leader has reported or offered, and on its own disk."""
    follower, core = step.after, step.member.core
    if not step.member.tracker.is_needed:
        return None
    heard = evidence.heard[follower.node_id, core.term]
    unreported = {core.leader: heard.offered_index}
    if not follower.is_recovering:
        unreported[follower.node_id] = min(follower.commit_index, len(follower.durable))
    for node_id, index, _, _ in step.member.tracker.known.members.values():
        if index > max(heard.reported.get(node_id, 0), unreported.get(node_id, 0)):
            return f"counts on {node_id} for index {index}"
    return None


def waits_follow_the_configuration(step: Transition, evidence: Evidence) -> str | None:
    """Under a policy, the committed configuration says who counts, and with which labels."""
    member = step.member
    view = member.waits.view
    if member.waits.is_on and not member.is_batching and view and view.term == member.core.term:
        if view.membership != member.told_membership.committed:
            return "judges writes by another configuration"
    return None
