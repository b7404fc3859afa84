"""What a member must have heard before it acts: the rules of the paper's Figure 2 and of the dissertation.

A property fails when a bug has done harm, which may take several more faults. A rule fails as soon as a
member acts without the evidence. Each rule is a function that returns what is wrong with a step, or None.
"""

from raft.core import messages as m
from raft.core.acks.types import AckStage, WaitPoint
from raft.core.ready import Role
from raft.core.types import NO_NODE, EntryKind, Membership, NodeId
from raft.testing.checkers.invariants import Violation
from tests.explorer.member import Snapshot, show_packet
from tests.explorer.policies import is_met
from tests.explorer.properties import is_quorum, last_position
from tests.explorer.walks import offer_rules
from tests.explorer.walks.evidence import Evidence, Transition
from tests.raft.core.helpers.notation import show_entry

SILENT_TIMEOUTS_MAX = 3
"""For how many election timeouts check-quorum lets a member lead without hearing a quorum."""


def check_rules(step: Transition, evidence: Evidence) -> None:
    """Raise Violation if `step` breaks a rule."""
    if step.after.run != step.before.run:
        return
    for rule in _RULES_OF_LEADERS if step.after.leader_term else _RULES_OF_OTHERS:
        if detail := rule(step, evidence):
            raise Violation(rule.__name__, f"{step.after.node_id} {detail}")


# Elections


def _new_vote(step: Transition) -> NodeId:
    core = step.member.core
    return (
        NO_NODE
        if (core.term, core.voted_for) == (step.stance.term, step.stance.voted_for)
        else core.voted_for
    )


def candidate_is_entitled(step: Transition, evidence: Evidence) -> str | None:
    """Only a voter that may vote campaigns; with pre-vote, only if a quorum or the leader agrees."""
    node_id, core = step.after.node_id, step.member.core
    if _new_vote(step) != node_id:
        return None
    possible = step.history.configurations(step.before.log, step.before.commit_index)
    is_invited = (
        not core.config.pre_vote
        or evidence.heard[node_id, core.term - 1].is_successor
        or is_quorum(possible[-1], {node_id, *evidence.heard[node_id, core.term].pre_votes})
    )
    may_vote = not (core.is_recovering or core.holds_votes) and any(one.is_voter(node_id) for one in possible)
    return None if is_invited and may_vote else f"campaigns in term {core.term}"


def candidate_keeps_its_log(step: Transition, evidence: Evidence) -> str | None:
    """Votes are given for a log, and counted in its configuration."""
    core = step.member.core
    is_same_campaign = step.stance.role is core.role is Role.CANDIDATE and step.stance.term == core.term
    return "changes its log" if is_same_campaign and step.after.log != step.before.log else None


def vote_is_deserved(step: Transition, evidence: Evidence) -> str | None:
    """A member that may vote does so for a candidate whose log is up to date (paper 5.4.1)."""
    core, candidate = step.member.core, _new_vote(step)
    if candidate in (NO_NODE, core.node_id):
        return None
    theirs = evidence.heard[core.node_id, core.term].requests.get(candidate)
    if core.is_recovering or core.holds_votes or theirs is None or theirs < last_position(step.before.log):
        return f"votes for {candidate} in term {core.term}"
    return None


def leader_has_the_votes(step: Transition, evidence: Evidence) -> str | None:
    """A quorum has voted for a new leader. Its own vote counts when it is durable."""
    node_id, term = step.after.node_id, step.after.leader_term
    if term == step.before.leader_term:
        return None
    votes = evidence.heard[node_id, term].votes | (
        {node_id} if step.member.hard_state.term == term else set()
    )
    if is_quorum(step.history.configuration(step.before.log), votes):
        return None
    return f"leads term {term} by the votes of {sorted(votes)}"


def leader_is_not_disrupted(step: Transition, evidence: Evidence) -> str | None:
    """A pre-vote changes no term. With check-quorum, nor does a candidate while a leader is heard, unless
    that leader has sent it (dissertation 4.2.3, 9.6)."""
    member, cause, (role, term, _, leader, _) = step.member, step.cause, step.stance
    if member.core.term == term or not isinstance(cause, m.PreVote | m.RequestVote):
        return None
    contact_ticks = evidence.heard[member.node_id, term].contact_ticks.get(leader, 0)
    is_recent = member.ticks - contact_ticks < member.config.election_timeout_ticks
    hears_leader = member.config.check_quorum and (role is Role.LEADER or (leader != NO_NODE and is_recent))
    if isinstance(cause, m.PreVote) or (hears_leader and not cause.forced):
        return f"leaves term {term}"
    return None


def isolated_leader_steps_down(step: Transition, evidence: Evidence) -> str | None:
    """With check-quorum, a leader does not outlast its contact with a quorum (dissertation 6.2)."""
    member, key = step.member, (step.after.node_id, step.after.leader_term)
    oldest_ticks = member.ticks - SILENT_TIMEOUTS_MAX * member.config.election_timeout_ticks
    if step.cause or not member.config.check_quorum or evidence.tenures[key].begin_ticks >= oldest_ticks:
        return None
    heard = [node_id for node_id, ticks in evidence.heard[key].contact_ticks.items() if ticks >= oldest_ticks]
    if is_quorum(step.history.configuration(step.after.log), {member.node_id, *heard}):
        return None
    return f"still leads, and hears only {heard}"


# Replication


def matches_are_acknowledged(step: Transition, evidence: Evidence) -> str | None:
    """A leader's match indexes are what members have acknowledged in its term, and what its own disk has."""
    matches = _matches(step, evidence)
    for peer, progress in step.member.core.leadership.progress.items():
        if progress.match_index > matches.get(peer, 0):
            return f"counts on {peer} for index {progress.match_index}"
    return None


def _matches(step: Transition, evidence: Evidence) -> dict[NodeId, int]:
    leader = step.after
    return {**evidence.heard[leader.node_id, leader.leader_term].matches, leader.node_id: len(leader.durable)}


def commit_is_acknowledged(step: Transition, evidence: Evidence) -> str | None:
    """A leader commits an entry of its own term, which a quorum has acknowledged (paper 5.4.2). A follower
    is the first to commit only by an offer."""
    if len(step.history.committed) <= max(len(step.past.committed), _usable_offer(step, evidence)):
        return None
    entry = step.history.committed[-1]
    holders = [node_id for node_id, index in _matches(step, evidence).items() if index >= entry.index]
    possible = step.history.configurations(step.after.log, max(len(step.before.log), entry.index))
    if entry.term == step.after.leader_term and any(is_quorum(one, holders) for one in possible):
        return None
    return f"commits {show_entry(entry)} in term {step.member.core.term} by {holders}"


def _usable_offer(step: Transition, evidence: Evidence) -> int:
    """Return how far offers let a follower commit (ADR 0051)."""
    heard = evidence.heard[step.after.node_id, step.member.core.term]
    return offer_rules.usable_part(step, heard.offered_index)


def only_conflicts_remove_entries(step: Transition, evidence: Evidence) -> str | None:
    """Entries give way only to others that conflict with them (paper Figure 2, AppendEntries 3)."""
    old, new = step.before.log, step.after.log
    return f"cuts its log to {len(new)} entries" if len(new) < len(old) and new == old[: len(new)] else None


def follower_commits_what_it_is_told(step: Transition, evidence: Evidence) -> str | None:
    """A message commits no more than it says; an append, no more than it has compared with the leader's log
    (paper Figure 2, AppendEntries 5)."""
    match cause := step.cause:
        case _ if step.after.commit_index == step.before.commit_index or step.before.leader_term:
            return None
        case m.AppendEntries():
            told = min(cause.commit_index, cause.prev_index + len(cause.entries))
        case m.Heartbeat():
            told = cause.commit_index
        case m.ReadIndexReply():
            told = cause.index
        case Snapshot():
            told = cause.meta.index
        case _:
            told = 0
    told = max(told, _usable_offer(step, evidence))
    return f"commits index {step.after.commit_index}" if step.after.commit_index > told else None


def messages_are_true(step: Transition, evidence: Evidence) -> str | None:
    for packet in step.sent:
        if not _is_true(packet, step, evidence):
            return f"sends {show_packet(packet)}"
    return None


def _is_true(packet: object, step: Transition, evidence: Evidence) -> bool:
    committed = step.history.committed
    match packet:
        case m.Heartbeat() if packet.commit_index > _acknowledged(packet, evidence):
            return False  # it names no log position, so the receiver might commit other entries (known bug 6)
        case m.AppendEntries() | m.Heartbeat():
            return (packet.sender, packet.term) in evidence.tenures and packet.commit_index <= len(committed)
        case m.AppendEntriesReply(rejected=False) if step.member.hard_state.term == packet.term:
            end, leader_log = packet.match_index, evidence.tenures[packet.to, packet.term].log
            return step.after.durable[:end] in (leader_log[:end], committed[:end])
        case m.CommitOffer():
            return _is_true_offer(packet, step, evidence)
        case m.ReadIndexReply():
            return packet.index <= len(committed)
        case m.Acks() if step.after.leader_term == packet.term:
            return _is_true_report(packet, step, evidence)
        case m.Applied():
            return packet.index <= len(step.after.applied)
        case Snapshot(meta=meta, state=state):
            is_at_end = (meta.term, meta.index) == last_position(state)
            return is_at_end and meta.membership == step.history.configuration(state)
    return True


def _is_true_offer(offer: m.CommitOffer, step: Transition, evidence: Evidence) -> bool:
    """The leader has the entries on disk, they change no members, the policy allows it, and it is a quorum
    with a receiver that it counts in this term."""
    log = evidence.tenures[offer.sender, offer.term].log[: offer.index]
    membership, *changes = step.history.configurations(log, step.after.commit_index)
    promised = evidence.heard[offer.sender, offer.term].promises.get(offer.to, 0)
    return (
        step.after.durable[: offer.index] == log
        and not changes
        and (offer.index <= step.after.commit_index or _policy_allows_offers(membership, offer.sender))
        and is_quorum(membership, (offer.sender, offer.to))
        and last_position(log[:promised])[0] == offer.term
        and offer.to not in _unrecovered(offer.sender, offer.term, evidence)
    )


def _policy_allows_offers(membership: Membership, leader: NodeId) -> bool:
    policy = membership.ack.policy
    return not policy.is_on or (
        (policy.wait_point, policy.requirement.stage) == (WaitPoint.AFTER_APPLY, AckStage.PERSISTED)
        and any(is_met(policy.requirement, membership, leader, {leader, one}) for one in membership.voters)
    )


def _is_true_report(report: m.Acks, step: Transition, evidence: Evidence) -> bool:
    stored = _matches(step, evidence) | dict.fromkeys(_unrecovered(report.sender, report.term, evidence), 0)
    applied = evidence.heard[report.sender, report.term].applied | {report.sender: len(step.after.applied)}
    return all(
        one.persisted_index <= stored.get(one.node_id, 0) and one.applied_index <= applied.get(one.node_id, 0)
        for one in report.members
    )


def _acknowledged(message: m.Message, evidence: Evidence) -> int:
    return evidence.heard[message.sender, message.term].matches.get(message.to, 0)


# Reads, changes, transfers and recovery


def read_is_confirmed(step: Transition, evidence: Evidence) -> str | None:
    """After a read began, a quorum has confirmed a leader that knew its index (dissertation 6.4). That index
    covers the earlier offers of that leader."""
    for position, index in step.after.reads[len(step.before.reads) :]:
        read = evidence.reads[step.after.node_id, position]
        for (leader, term), tenure in reversed(evidence.tenures.items()):
            confirmations = evidence.heard[leader, term].confirmations
            witnesses = {leader, *(node_id for node_id, at in confirmations.items() if at >= read.step)}
            possible = step.history.configurations(tenure.log, read.committed_index)
            if (
                last_position(tenure.log[:index])[0] == term
                and index >= read.offers.get(term, 0)
                and any(is_quorum(one, witnesses) for one in possible)
            ):
                break
        else:
            return f"reads at index {index}"
    return None


def one_change_at_a_time(step: Transition, evidence: Evidence) -> str | None:
    """The voters change by way of a joint configuration (dissertation 4.3), and only after the previous
    change and an entry of the leader's term are committed (known bug 41)."""
    leader = step.after
    for entry in leader.log[len(step.before.log) :]:
        if entry.kind != EntryKind.MEMBERSHIP:
            continue
        committed = leader.log[: min(leader.commit_index, entry.index - 1)]
        *earlier, new = map(_halves, step.history.configurations(leader.log[: entry.index], len(committed)))
        voters, outgoing = earlier[-1]
        is_next = new == (voters, frozenset()) if outgoing else new[1] == voters
        is_ready = len(set(earlier)) == 1 and last_position(committed)[0] == leader.leader_term
        if new != earlier[-1] and not (is_next and is_ready):
            return f"appends {show_entry(entry)}"
    return None


def _halves(membership: Membership) -> tuple[frozenset[NodeId], frozenset[NodeId]]:
    return membership.voters, membership.voters_outgoing


def successor_has_the_log(step: Transition, evidence: Evidence) -> str | None:
    """A leader that hands over takes no commands, and waits until its successor has all entries
    (dissertation 3.10)."""
    if not (target := step.member.core.transfer_target) or step.stance.is_batching:
        return None
    if any(entry.kind == EntryKind.COMMAND for entry in step.after.log[len(step.before.log) :]):
        return "takes a command during a transfer"
    is_told = any(isinstance(packet, m.TimeoutNow) for packet in step.sent)
    if is_told and _matches(step, evidence).get(target, 0) < len(step.after.log):
        return f"hands over to {target}, which may lack entries"
    return None


def recovery_reaches_a_new_entry(step: Transition, evidence: Evidence) -> str | None:
    """A member recovers by a committed entry that was created after its loss (raft/core/recovery.py)."""
    if step.after.is_recovering or not step.before.is_recovering:
        return None
    term, index = last_position(step.after.durable[: step.after.commit_index])
    is_new = index > evidence.created_before_loss.get(step.after.node_id, {}).get(term, 0)
    return None if is_new else f"recovers by index {index}"


def recovery_reaches_a_committed_goal(step: Transition, evidence: Evidence) -> str | None:
    """A member recovers by a goal for this run, once the goal's own leader has reported it as committed."""
    member = step.after
    if member.is_recovering or not step.before.is_recovering:
        return None
    for index, term, _, _ in member.durable[: member.commit_index]:
        heard = evidence.heard[member.node_id, term]
        if heard.goals.get(step.member.core.run_id) == index <= heard.commit_index:
            return None
    return "recovers without a committed goal"


def only_recovered_members_count(step: Transition, evidence: Evidence) -> str | None:
    """After a loss, a member counts again once it has recovered and acknowledged a newer entry."""
    for peer in _unrecovered(step.after.node_id, step.after.leader_term, evidence):
        progress = step.member.core.leadership.progress.get(peer)
        if progress is not None and not progress.recovering_run:
            return f"counts {peer} again"
    return None


def _unrecovered(leader: NodeId, term: int, evidence: Evidence) -> list[NodeId]:
    heard = evidence.heard[leader, term]
    return [peer for (peer, _), index in heard.losses.items() if heard.promises.get(peer, 0) <= index]


_RULES_OF_ALL = (
    candidate_is_entitled,
    leader_is_not_disrupted,
    commit_is_acknowledged,
    messages_are_true,
    read_is_confirmed,
    offer_rules.waits_follow_the_configuration,
)
_RULES_OF_LEADERS = (
    *_RULES_OF_ALL,
    leader_has_the_votes,
    isolated_leader_steps_down,
    matches_are_acknowledged,
    one_change_at_a_time,
    successor_has_the_log,
    only_recovered_members_count,
    offer_rules.offers_are_remembered,
)
_RULES_OF_OTHERS = (
    *_RULES_OF_ALL,
    candidate_keeps_its_log,
    vote_is_deserved,
    only_conflicts_remove_entries,
    follower_commits_what_it_is_told,
    recovery_reaches_a_new_entry,
    recovery_reaches_a_committed_goal,
    offer_rules.offers_were_made,
    offer_rules.offers_are_taken,
    offer_rules.held_reads_were_answered,
    offer_rules.follower_reads_as_answered,
    offer_rules.held_reads_are_released,
    offer_rules.copies_are_known,
)
