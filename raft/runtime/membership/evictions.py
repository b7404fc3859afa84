"""Distinguishes an *eviction*, which the leader makes automatically, from a removal by an operator.

An eviction adds a 64-bit marker to the configuration's list of removed ids (ADR 0046). The core treats it as
an ordinary id. Markers are persisted, so their format must never change:

    40 bits   a hash of the member's id, so that any member can tell who was evicted
    24 bits   a hash of its incarnation (data directory id), so that the evicted node can identify its cluster
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from raft.core.types import Membership, MembershipChange, NodeId
from raft.runtime.membership.members import member_infos

_INCARNATION_BITS: Final = 24
_ID_BITS: Final = 64 - _INCARNATION_BITS


def marker(node_id: NodeId, incarnation: int) -> NodeId:
    return _hash(node_id, _ID_BITS) << _INCARNATION_BITS | _hash(incarnation, _INCARNATION_BITS)


def with_markers(change: MembershipChange, current: Membership) -> MembershipChange:
    """Return `change` with a marker for each member that it removes."""
    members = member_infos(current)
    return replace(change, retires=frozenset(marker(i, members[i].incarnation) for i in change.removes))


def are_evicted(node_ids: Iterable[NodeId], removed: Sequence[NodeId]) -> bool:
    """Whether `removed` has a marker for each of these members."""
    prefixes = {removed_id >> _INCARNATION_BITS for removed_id in removed}
    return all(_hash(node_id, _ID_BITS) in prefixes for node_id in node_ids)


def former_members(membership: Membership) -> tuple[NodeId, ...]:
    """Return the removed ids without the markers."""
    prefixes = {_hash(node_id, _ID_BITS) for node_id in (*membership.removed, *membership.voters_outgoing)}
    return tuple(node_id for node_id in membership.removed if node_id >> _INCARNATION_BITS not in prefixes)


def _hash(number: int, bits: int) -> int:
    return int.from_bytes(hashlib.sha256(f"evicted {number:x}".encode()).digest()[: bits // 8]) or 1
