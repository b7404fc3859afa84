"""Pure functions that choose which running voter a spare replaces. Used by join_rules.py (ADR 0046).

A *spare* is a machine that rejoins after the leader evicted it (evictions.py). It joins *provisionally*: once
it is a voter, the leader evicts one voter, so that the cluster does not grow. The leader picks a dead voter
if there is one, then the voter returned by `displaced`, and otherwise the spare itself. A new machine that is
not in the same zone as a dead voter also joins provisionally.

A spare that replaces a voter with different labels, such as another zone, is a *stand-in*. It remembers the
original labels, so that a machine which has them can later replace it.

The provisional and stand-in status is stored in the member's details, so it survives a leader change.
"""

import json
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from raft.core.changes import unsatisfiable_reasons
from raft.core.types import Labels, Membership, NodeId
from raft.runtime.membership.tolerance import survives_more, zone_label_names


class SpareStatus(NamedTuple):
    """Whether a member is provisional, and which labels it stands in for. The field names are persisted."""

    is_provisional: bool = False
    stands_in_for: Labels | None = None


class Displaced(NamedTuple):
    node_id: NodeId
    successor: SpareStatus
    """The new status of the spare that replaces it."""


def spare_status(current: Membership, node_id: NodeId) -> SpareStatus:
    try:
        content = json.loads(current.details_of(node_id))
        stored = content.get("stands_in_for")
        labels = None if stored is None else tuple((str(name), str(value)) for name, value in stored)
    except ValueError, TypeError, AttributeError, RecursionError:  # details that this release cannot read
        return SpareStatus()
    return SpareStatus(bool(content.get("is_provisional")), labels)


def with_status(details: bytes, status: SpareStatus) -> bytes:
    """Return a member's details with the spare status replaced by `status`."""
    content = {key: value for key, value in json.loads(details).items() if key not in SpareStatus._fields}
    content |= {
        key: value for key, value in status._asdict().items() if value != SpareStatus._field_defaults[key]
    }
    return json.dumps(content, separators=(",", ":")).encode()


def provisional(current: Membership) -> frozenset[NodeId]:
    """Return the members that joined provisionally and have not yet replaced a voter."""
    return frozenset(node_id for node_id in current.members if spare_status(current, node_id).is_provisional)


def shares_zones(current: Membership, voter: NodeId, labels: Labels) -> bool:
    """Whether `labels` include each zone of `voter`, or of the member that it stands in for."""
    names = zone_label_names(current)
    return all((name, value) in labels for name, value in _wanted_labels(current, voter) if name in names)


def succession(current: Membership, spare: NodeId, voter: NodeId) -> SpareStatus:
    """Return the status that `spare` gets when it replaces `voter`."""
    wanted = _wanted_labels(current, voter)
    return SpareStatus(stands_in_for=None if wanted == member_labels(current, spare) else wanted)


def displaced(current: Membership, spare: NodeId, leader: NodeId) -> Displaced | None:
    """Return the running stand-in that the member `spare` should replace, if any.

    A stand-in is replaced if fewer voters have the labels of `spare` than originally did, unless that would
    reduce fault tolerance. The leader is chosen last.
    """
    joining = provisional(current) | {spare}
    voters = current.voters - joining
    deficit = Counter(_wanted_labels(current, i) for i in voters)
    deficit.subtract(member_labels(current, i) for i in voters)
    if deficit[member_labels(current, spare)] <= 0:
        return None
    before = replace(current, voters=voters, learners=current.learners - joining)
    required = current.ack.policy.requirement
    for voter in sorted(voters, key=lambda i: (i == leader, i)):
        if (
            spare_status(current, voter).stands_in_for is not None
            and deficit[member_labels(current, voter)] < 0
        ):
            after = replace(before, voters=voters - {voter} | {spare})
            if not unsatisfiable_reasons(required, after) and not survives_more(before, after):
                return Displaced(voter, succession(current, spare, voter))
    return None


def member_labels(current: Membership, node_id: NodeId) -> Labels:
    return dict(current.labels).get(node_id, ())


def _wanted_labels(current: Membership, voter: NodeId) -> Labels:
    """Return the labels for which `voter` stands in, or else its own."""
    labels = spare_status(current, voter).stands_in_for
    return member_labels(current, voter) if labels is None else labels
