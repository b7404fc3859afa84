"""The rules for admitting an empty member and removing a dead one, as pure functions (ADR 0042, 0046).

An *empty member* is a process without an identity or data. It queries its peers, and `decide` applies the
first matching rule:

    its peer URLs belong to a member that has never started       join as that member once voters confirm it
    without auto-join
        its id was already used with another data directory       refuse to start
        its settings allow it to bootstrap                        bootstrap
        a peer already belongs to a cluster                       refuse to start
    with auto-join
        a cluster is running                                      ask the leader
        all listed members are empty, and no others are known     bootstrap
    otherwise                                                     wait

On a join request, the leader confirms its majority and checks the cluster token. `admission` then applies the
first matching rule:

    a member has this name and these URLs, and is unresponsive    replace that member, using a new id
    a member has this name or one of these URLs                   reject the request
    a member with this name was removed                           reject the request
    otherwise                                                     add a learner, which promotes itself

With a target number of voters, a new member can replace a dead voter. `admission_with_target` adds the
following rules. spares.py defines *provisional* voters and *stand-ins*.

    a dead member has this name or one of these URLs              replace that member, using a new id
    a member with this name was removed, but a voter is needed    admit provisionally
    a dead voter is in a different zone than the new member       admit provisionally
    the new member should replace a stand-in                      admit provisionally
    the target is reached, but a voter is unresponsive            reject until it returns or is declared dead
    an auto-joined learner is dead                                remove it in the same change

`removal` removes a dead voter whenever there are more voters than the target, provided that a majority is
responding and the ack policy remains satisfiable. If all voters respond, it removes the stand-in that a
provisional voter replaces or, if there is none, the provisional voter itself.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, NamedTuple

from raft.core.changes import apply_change
from raft.core.errors import ChangeRefused
from raft.core.types import NO_NODE, Labels, Membership, MembershipChange, NodeId
from raft.runtime.membership import evictions, spares
from raft.runtime.membership.joining import NotYet, Place, find_unstarted_member, overlap, started_ids
from raft.runtime.membership.members import MemberInfo, encode_details, member_infos
from raft.storage.directory import InitialMember
from raft.storage.record import Identity
from raft.transport.address import stored_address_of
from raft.transport.interface import ClusterDescription, DescribeFailed, JoinRequest, MemberEmpty

SILENCE_ELECTION_TIMEOUTS: Final = 5
"""A member is replaced only if the leader has not heard from it for this long."""

_NAME_BITS: Final = 32

type Answers = Mapping[str, ClusterDescription | DescribeFailed]
"""The outcome of one round of Describe calls, by address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EmptyMember:
    """The settings of a member that has no identity yet."""

    name: str
    peer_urls: tuple[str, ...]
    listed: Mapping[NodeId, InitialMember]
    """The members to query, keyed by the ids that they get if they bootstrap a cluster."""
    cluster_id: int
    """The id of the cluster that they would bootstrap."""
    node_id: NodeId
    """This member's key in `listed`, or NO_NODE."""
    may_found: bool
    auto_join: bool
    labels: Labels | None = None
    """The labels that the member will set for itself, or None to keep inherited labels."""
    cluster_token: str = field(default="", repr=False)
    """If empty, the member joins a cluster regardless of its token."""


class Step(Enum):
    """An empty member's next action if no cluster has added it."""

    FOUND = auto()
    ASK_LEADER = auto()
    WAIT = auto()
    REFUSE_USED_ID = auto()
    REFUSE_NOT_ADDED = auto()


class Decision(NamedTuple):
    step: Step
    reason: str = ""
    are_all_empty: bool = False
    """Whether no member has any data, while this one may not bootstrap. Waiting alone will not help."""


class Liveness(NamedTuple):
    """The leader's view of member liveness. A connected member that never responds is in none of the sets."""

    answering: frozenset[NodeId]
    """Heard within an election timeout, the leader included."""
    suspected: frozenset[NodeId] = frozenset()
    """Silent, but not yet for the dead-voter timeout, as far as this leader knows."""
    dead: tuple[NodeId, ...] = ()
    """Silent for at least the dead-voter timeout, longest first."""
    leader: NodeId = NO_NODE


# The empty member


def decide(own: EmptyMember, answers: Answers) -> Place | Decision:
    """Decide the next step. `answers` has an entry for each address of every peer that is listed or known."""
    clusters = described_clusters(answers)
    if own.auto_join and (reason := _reason_to_wait(own, answers)):
        return Decision(Step.WAIT, reason)
    if added := _find_added_member(own, clusters):
        if (own.auto_join or own.may_found) and not _is_confirmed(added, answers):
            reason = f"too few voters confirm that member {added.node_id:x} has never started"
            return Decision(Step.WAIT, f"{reason}: {_describe_failures(answers)}")
        return added
    if not own.auto_join:
        return _decide_by_settings(own, answers)
    if any(not cluster.is_founding for cluster in clusters):
        return Decision(Step.ASK_LEADER)
    if not own.may_found:
        if all(isinstance(answer, MemberEmpty) for answer in answers.values()):
            return Decision(Step.WAIT, "no member has any data", are_all_empty=True)
        return Decision(
            Step.WAIT,
            f"it cannot bootstrap, and no cluster is running: {_describe_failures(answers)}".rstrip(": "),
        )
    if obstacles := _bootstrap_obstacles(own, answers):
        return Decision(Step.WAIT, f"a new cluster needs all members to be empty: {'; '.join(obstacles)}")
    return Decision(Step.FOUND)


def is_obsolete(identity: Identity, own: EmptyMember, answers: Answers) -> bool:
    """Whether the peers contradict the identity in a data directory that has never voted or held an entry."""
    same = [cluster for cluster in described_clusters(answers) if cluster.cluster_id == identity.cluster_id]
    others = [
        cluster for cluster in described_clusters(answers) if cluster not in same and not cluster.is_founding
    ]
    known = {m.incarnation for cluster in same for m in cluster.members if m.node_id == identity.node_id}
    return (
        any(identity.node_id in cluster.removed for cluster in same)
        or not known <= {0, identity.incarnation}
        or (
            all(cluster.is_founding for cluster in same)
            and bool(others if own.auto_join else _find_added_member(own, others))
        )
    )


def usable_incarnation(incarnation: int, name: str, answers: Answers) -> int:
    """Return `incarnation`, or a new one if the member was added with it and evicted before learning so. The
    member's id derives from its incarnation, and removed ids are rejected."""
    ids = {_joined_id(name, incarnation, promotes=promotes) for promotes in (False, True)}
    is_used = any(not ids.isdisjoint(cluster.removed) for cluster in described_clusters(answers))
    return (_hash(f"{incarnation:x}") or 1) if is_used else incarnation


def described_clusters(answers: Answers) -> list[ClusterDescription]:
    return [answer for answer in answers.values() if isinstance(answer, ClusterDescription)]


def addresses_of(urls: Iterable[str]) -> set[str]:
    return set(map(stored_address_of, urls))


def _reason_to_wait(own: EmptyMember, answers: Answers) -> str | None:
    """Return a reason to suspect that a response came from another cluster, or None."""
    running_clusters = {
        at: answer
        for at, answer in answers.items()
        if isinstance(answer, ClusterDescription) and not answer.is_founding
    }
    members = [member for cluster in running_clusters.values() for member in cluster.members]
    disks = {(member.node_id, member.incarnation) for member in members if member.incarnation}
    ids = {cluster.cluster_id for cluster in running_clusters.values()}
    if len(ids) > 1 or len(disks) > len(dict(disks)):
        return "its peers belong to different clusters"
    if ids - {own.cluster_id} and not any(
        addresses_of(member.peer_urls) & running_clusters.keys() for member in members
    ):
        return f"{min(running_clusters)} reaches a cluster that has no member at that address"  # stale DNS
    return None


def _find_added_member(own: EmptyMember, clusters: Sequence[ClusterDescription]) -> Place | None:
    for cluster_id in sorted({cluster.cluster_id for cluster in clusters}):
        try:
            return find_unstarted_member(
                own.peer_urls, [cluster for cluster in clusters if cluster.cluster_id == cluster_id]
            )
        except NotYet:
            continue
    return None


def _is_confirmed(added: Place, answers: Answers) -> bool:
    """Whether a majority of the other voters lists the added member. A single voter may have missed that the
    member has already run."""
    others = [
        member
        for member in added.cluster.members
        if not member.is_learner and member.node_id != added.node_id
    ]
    answered = {
        address
        for address, answer in answers.items()
        if isinstance(answer, ClusterDescription)
        and any(member.node_id == added.node_id for member in answer.members)
    }
    return 2 * sum(bool(addresses_of(member.peer_urls) & answered) for member in others) > len(others)


def _decide_by_settings(own: EmptyMember, answers: Answers) -> Place | Decision:
    clusters = described_clusters(answers)
    started = started_ids(clusters)
    removed = {node_id for cluster in clusters for node_id in cluster.removed}
    for cluster in clusters:
        is_own = cluster.cluster_id == own.cluster_id
        for member in cluster.members:
            is_founder = member.node_id == own.node_id
            if member.node_id in removed or not (is_founder or overlap(member.peer_urls, own.peer_urls)):
                continue
            if member.node_id in started and (
                is_own or not own.may_found or (is_founder and cluster.application)
            ):
                who = f"member {member.node_id:x} of cluster {cluster.cluster_id:x}"
                return Decision(Step.REFUSE_USED_ID, f"{who} was started before, with another data directory")
            # A late initial member adopts a different member list only from a running cluster. The initial
            # members of a restored cluster must be restored too.
            is_late_initial_member = is_founder and member.node_id not in started and not cluster.application
            if is_late_initial_member and (not cluster.is_founding or (is_own and not own.may_found)):
                return Place(cluster, member.node_id)
    is_removed = any(
        cluster.cluster_id == own.cluster_id and own.node_id in cluster.removed for cluster in clusters
    )
    if own.may_found and not is_removed:
        return Decision(Step.FOUND)
    if clusters:
        reason = f"no member of cluster {clusters[0].cluster_id:x} has this member's peer URLs"
        return Decision(Step.REFUSE_NOT_ADDED, reason)
    return Decision(Step.WAIT, _describe_failures(answers))


def _bootstrap_obstacles(own: EmptyMember, answers: Answers) -> list[str]:
    ids = {address: i for i, member in own.listed.items() for address in addresses_of(member.peer_urls)}
    obstacles, agreed = [], {own.node_id}
    for address, answer in answers.items():
        if not isinstance(answer, ClusterDescription | MemberEmpty) or address not in ids:
            continue
        if answer.cluster_id != own.cluster_id:
            obstacles.append(f"{address} has a different member list, cluster token or backup")
        elif isinstance(answer, ClusterDescription) and own.node_id in started_ids([answer]):
            obstacles.append(
                f"{address} knows this member by another data directory, and has no data itself. If no "
                "member has any data, clear all data directories"
            )
        elif isinstance(answer, MemberEmpty) and answer.node_id != ids[address]:
            obstacles.append(f"{address} is not the initial member listed at that address")
        agreed.add(ids[address])
    # A member may have several addresses, and one response is enough.
    return obstacles + [
        str(answer)
        for address, answer in answers.items()
        if not isinstance(answer, ClusterDescription | MemberEmpty) and ids.get(address) not in agreed
    ]


def _describe_failures(answers: Answers) -> str:
    return "; ".join(str(answer) for answer in answers.values() if isinstance(answer, DescribeFailed))


# The leader


def admission(
    request: JoinRequest, current: Membership, names: Mapping[NodeId, str], silent: Collection[NodeId]
) -> MembershipChange:
    """Return the change that admits an empty member. Raises NotYet with the reason if there is none.

    `names` has the known names of current and former members. `silent` has the members that the leader has
    not heard from for SILENCE_ELECTION_TIMEOUTS.
    """
    name, members = request.name, member_infos(current).values()
    old = next((member for member in members if overlap(member.peer_urls, request.peer_urls)), None)
    if old is None:
        if any(has_name(member.node_id, name, names) for member in members):
            raise NotYet(f"the cluster has a member named {name} with different peer URLs")
        if any(has_name(node_id, name, names) for node_id in current.removed):
            raise NotYet(f"{name} was removed from the cluster, and can rejoin only after `member add`")
    elif not has_name(old.node_id, name, names):
        raise NotYet(f"its peer URL belongs to member {old.node_id:x}, which is not named {name}")
    elif addresses_of(old.peer_urls) != addresses_of(request.peer_urls):
        raise NotYet(f"the cluster has a member named {name} with different peer URLs")
    elif old.node_id not in silent:
        raise NotYet(
            f"member {old.node_id:x} is replaced once it has been silent for {SILENCE_ELECTION_TIMEOUTS} "
            "election timeouts"
        )
    return _addition_change(request, old, old.labels if old else ())


def admission_with_target(
    request: JoinRequest,
    current: Membership,
    names: Mapping[NodeId, str],
    silent: Collection[NodeId],
    target_voters: int,
    liveness: Liveness,
) -> MembershipChange:
    """Like `admission`, for a cluster with a target number of voters."""
    members, dead = member_infos(current), _dead_members(current, liveness)
    named = {node_id for node_id in members if has_name(node_id, request.name, names)}
    located = {node_id for node_id, member in members.items() if overlap(member.peer_urls, request.peer_urls)}
    if len(named | located) > 1:
        raise NotYet("its name and its peer URLs belong to different members: remove one of them")
    for node_id in named | located:
        old, status = members[node_id], spares.spare_status(current, node_id)
        if named and addresses_of(old.peer_urls) == addresses_of(request.peer_urls):
            return _with_status(admission(request, current, names, silent), status)
        if node_id not in dead:
            shared = "name" if named else "peer URL"
            raise NotYet(f"member {node_id:x} has the same {shared}, and cannot be replaced until it is dead")
        # The replacement may be in another zone, so inherited labels could mislead the ack policy.
        inherited = old.labels if named else ()
        labels = inherited if request.labels is None else request.labels
        return _with_status(_addition_change(request, old, labels), status)
    joining = {node_id for node_id, member in members.items() if _is_auto_joined(member)}
    dead_voters, labels = current.voters.intersection(dead), request.labels or ()
    is_needed = bool(dead_voters) or len(current.voters | joining.difference(dead)) < target_voters
    is_in_other_zone = not all(spares.shares_zones(current, voter, labels) for voter in dead_voters)
    change = _addition_change(request, None, labels)
    change = replace(change, removes=frozenset(joining.intersection(dead)))
    former_ids = [node_id for node_id in current.removed if has_name(node_id, request.name, names)]
    if (former_ids and is_needed) or is_in_other_zone or _displaces(change, current, former_ids, liveness):
        return _with_status(change, spares.SpareStatus(is_provisional=True))
    if former_ids:
        raise NotYet(f"{request.name} was removed from the cluster, and can rejoin when a voter is needed")
    if not is_needed and (suspected := liveness.suspected & _started_members(current) & current.voters):
        # If the new member became ready while a voter is about to be removed, the next replacement could
        # start too early.
        raise NotYet(f"member {min(suspected):x} is unresponsive: waiting until it recovers or is dead")
    return change


def _displaces(
    addition: MembershipChange, current: Membership, former_ids: Sequence[NodeId], liveness: Liveness
) -> bool:
    """Whether the learner in `addition` should replace a running stand-in. `former_ids` are the removed
    members with the same name. A machine removed by an operator never displaces a voter."""
    is_busy = current.is_joint or spares.provisional(current) - addition.removes
    if is_busy or not current.voters <= liveness.answering:
        return False
    if not evictions.are_evicted(former_ids[-1:], current.removed):
        return False
    [learner] = addition.learners
    added = apply_change(current, addition, len(current.learners) + 1)
    return spares.displaced(added, learner, liveness.leader) is not None


def removal(current: Membership, target_voters: int, liveness: Liveness) -> MembershipChange | None:
    """Return the change that removes a voter beyond `target_voters`, confirms a provisional voter, or does
    both. None if there is nothing to do. Raises NotYet with the reason if a dead voter must stay."""
    provisional = sorted(spares.provisional(current) & current.voters)
    if current.is_joint or not (liveness.dead or provisional):
        return None
    confirmed = (current.voters & _started_members(current)).difference(provisional)
    if provisional and len(confirmed) < target_voters:
        return _confirmation_change(current, provisional[0], spares.SpareStatus())
    if len(confirmed) + len(provisional) <= target_voters:
        return None
    if dead := [node_id for node_id in _dead_members(current, liveness) if node_id in current.voters]:
        if not current.has_quorum(liveness.answering):
            raise NotYet(f"cannot remove dead voter {dead[0]:x}: no majority is responding")
        return _dead_voter_removal(current, dead, provisional if len(confirmed) == target_voters else ())
    if not provisional or not confirmed.union(provisional) <= liveness.answering:
        return None
    spare = provisional[0]
    if displaced := spares.displaced(current, spare, liveness.leader):
        return _confirmation_change(current, spare, displaced.successor, displaced.node_id)
    return MembershipChange(removes=frozenset({spare}))


def _dead_voter_removal(
    current: Membership, dead: Sequence[NodeId], provisional: Sequence[NodeId]
) -> MembershipChange:
    """Return a change that removes one `dead` voter, and gives its vote to a `provisional` voter if any."""
    changes = [MembershipChange(removes=frozenset({i})) for i in dead if i in provisional or not provisional]
    successions = [
        (spare, spares.succession(current, spare, voter), voter)
        for voter in dead
        for spare in provisional
        if spare not in dead and voter not in provisional
    ]
    successions.sort(key=lambda succession: succession[1].stands_in_for is not None)
    for change in (*changes, *(_confirmation_change(current, *succession) for succession in successions)):
        with suppress(ChangeRefused):
            apply_change(current, change, len(current.learners))
            return change
    raise NotYet(f"cannot remove dead voter {dead[0]:x}: the others could never meet the ack policy")


def _confirmation_change(
    current: Membership, spare: NodeId, status: spares.SpareStatus, *removes: NodeId
) -> MembershipChange:
    """Return the change after which `spare` is no longer provisional."""
    change = MembershipChange(removes=frozenset(removes), details=((spare, current.details_of(spare)),))
    return _with_status(change, status)


def _with_status(change: MembershipChange, status: spares.SpareStatus) -> MembershipChange:
    [(node_id, details)] = change.details
    return replace(change, details=((node_id, spares.with_status(details, status)),))


def _started_members(current: Membership) -> set[NodeId]:
    return {node_id for node_id, member in member_infos(current).items() if member.incarnation}


def _dead_members(current: Membership, liveness: Liveness) -> list[NodeId]:
    """Return the dead members. A member added by an operator cannot be dead before its first startup."""
    started = _started_members(current)
    return [node_id for node_id in liveness.dead if node_id in started]


def _addition_change(request: JoinRequest, old: MemberInfo | None, labels: Labels) -> MembershipChange:
    """Return the change that adds the sender, either replacing `old` in the same role or as a learner."""
    is_learner = old is None or old.is_learner
    node_id = _joined_id(request.name, request.incarnation, promotes=old is None or _is_auto_joined(old))
    ids = frozenset({node_id})
    return MembershipChange(
        voters=frozenset() if is_learner else ids,
        learners=ids if is_learner else frozenset(),
        removes=frozenset({old.node_id} if old else ()),
        details=((node_id, encode_details(request.peer_urls, request.incarnation)),),
        labels=((node_id, labels),) if labels else (),
        is_strict=True,
    )


def promotes_itself(member: MemberInfo, name: str) -> bool:
    """Whether `member` is an auto-joined learner. Learners added by an operator do not promote themselves."""
    return member.is_learner and member.node_id == _joined_id(name, member.incarnation, promotes=True)


def _is_auto_joined(member: MemberInfo) -> bool:
    """Like `promotes_itself`, but ignoring the member's name."""
    joined_id = _joined_id("", member.incarnation, promotes=True)
    return member.is_learner and member.node_id >> _NAME_BITS == joined_id >> _NAME_BITS


# Cluster tokens


def founder_id(peer_urls: Iterable[str], token: str) -> NodeId:
    """Return the id of the initial member with these peer URLs in the cluster with this token. Ids are
    stored, so this formula can never change."""
    text = ",".join(sorted(peer_urls)) + token
    return int.from_bytes(hashlib.sha1(text.encode(), usedforsecurity=False).digest()[:8]) or 1


def token_digest(token: str, cluster: ClusterDescription) -> int:
    """Return the id that the first initial member of `cluster` would have with `token`, or 0 for no token.
    The digest can be compared with the real id, and reveals no more about the token than that id does."""
    first = min(cluster.initial, key=lambda member: member.node_id, default=None)
    return founder_id(first.peer_urls, token) if token and first else 0


def check_token(request: JoinRequest, cluster: ClusterDescription, own_token: str) -> None:
    """Raise NotYet if the sender names a token that is neither the initial one nor the leader's `own_token`.

    A restore assigns new ids to the initial members, possibly without knowing the token. A restored cluster
    therefore rejects a token only if the leader has one of its own.
    """
    accepted = {0, token_digest(own_token, cluster), *(member.node_id for member in cluster.initial)}
    if request.token_digest not in accepted and (own_token or not cluster.application):
        raise NotYet(
            f"cluster {cluster.cluster_id:x} has a different cluster token, and has not added this member. "
            "What to do: to join it, start with its --initial-cluster-token. If this member belongs to "
            "another cluster, correct --initial-cluster"
        )


# Names


def id_with_name(node_id: NodeId, name: str) -> NodeId:
    """Return the 64-bit `node_id` with its low bits replaced by a hash of `name`."""
    return (node_id >> _NAME_BITS << _NAME_BITS | _hash(name) >> _NAME_BITS) or 1


def has_name(node_id: NodeId, name: str, names: Mapping[NodeId, str]) -> bool:
    """Whether a member is called `name`, according to `names` or else to the name hash in its id."""
    return names[node_id] == name if node_id in names else id_with_name(node_id, name) == node_id


def may_return(node_id: NodeId, name: str, removed: Sequence[NodeId]) -> bool:
    """Whether the leader evicted this member, and no operator has since removed a member of the same name.
    The eviction marker suffices: it is committed one configuration before the id appears in `removed`."""
    later = removed[removed.index(node_id) :] if node_id in removed else ()
    return evictions.are_evicted([node_id, *(other for other in later if has_name(other, name, {}))], removed)


def retirement(node_id: NodeId, name: str) -> MembershipChange:
    """Return a change that bars an evicted member from returning, by recording its name as removed."""
    return MembershipChange(retires=frozenset({id_with_name(_hash(f"retired {node_id:x}"), name)}))


def _joined_id(name: str, incarnation: int, *, promotes: bool) -> NodeId:
    return id_with_name(_hash(f"{incarnation:x} {promotes:d}"), name)


def _hash(text: str) -> int:
    """Return a 64-bit hash of `text`. Ids are stored, so this formula can never change."""
    return int.from_bytes(hashlib.sha256(text.encode(errors="replace")).digest()[:8])
