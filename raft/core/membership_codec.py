"""Encodes a Membership: the data of a MEMBERSHIP entry, which is also kept after the entry is compacted.

    version u8 | flags u8 | six counts u16: voters, learners, outgoing, learners next, removed, details
    ids u64 each, in this order; then for each member with details: id u64, length u32, bytes
    version 2: count u16, for each member with labels: id u64, labels; then the ack policy    (acks/codec.py)
    version 3: the same as version 2, but each part may be empty; then count u16, command kinds u8 each

Numbers are little-endian, and the ids of a set are sorted, so each Membership has exactly one encoding.
Invalid input raises ValueError.

The lowest version that can represent the configuration is written. Stored configurations are compared as
bytes, so that must not change.
"""

import struct
from collections.abc import Iterable
from itertools import pairwise

from raft.core.acks.codec import (
    LABELS_BYTES_MAX,
    POLICY_BYTES_MAX,
    encode_labels,
    encode_settings,
    read_labels,
    read_settings,
)
from raft.core.acks.types import NO_ACKS, AckSettings
from raft.core.types import Labels, Membership, NodeId

VERSION = 1
VERSION_WITH_ACKS = 2
VERSION_WITH_KINDS = 3

KIND_MAX = 255

MEMBERS_MAX = 256
"""The limit on members per configuration. 3 to 7 voters are sensible; this only catches mistakes."""

REMOVED_MAX = 4096
"""How many ids of removed members are kept before the oldest are dropped. Ids are random 64-bit numbers, and
a cluster that replaces a member every day reaches this limit after eleven years."""

DETAILS_BYTES_MAX = 16 * 1024

MEMBERSHIP_BYTES_MAX = (
    16
    + 8 * (4 * MEMBERS_MAX + REMOVED_MAX)
    + MEMBERS_MAX * (12 + DETAILS_BYTES_MAX)
    + 2
    + MEMBERS_MAX * (8 + LABELS_BYTES_MAX)
    + 1
    + POLICY_BYTES_MAX
    + 2
    + KIND_MAX
    + 1
)

_HEAD = struct.Struct("<BBHHHHHH")
_DETAILS = struct.Struct("<QI")
_COUNT = struct.Struct("<H")
_ID = struct.Struct("<Q")
_AUTO_LEAVE = 1


def encode_membership(membership: Membership) -> bytes:
    """Encode `membership`. Raises ValueError if it exceeds a limit."""
    groups: list[Iterable[NodeId]] = [
        sorted(membership.voters),
        sorted(membership.learners),
        sorted(membership.voters_outgoing),
        sorted(membership.learners_next),
        membership.removed,
    ]
    if len(membership.members) > MEMBERS_MAX or len(membership.removed) > REMOVED_MAX:
        raise ValueError(f"too many members: {len(membership.members)}, {len(membership.removed)} removed")
    counts = [len(list(group)) for group in groups]
    flags = _AUTO_LEAVE if membership.auto_leave else 0
    has_acks = bool(membership.labels) or membership.ack != NO_ACKS
    version = VERSION_WITH_ACKS if has_acks else VERSION
    if membership.command_kinds:
        version = VERSION_WITH_KINDS
    try:
        parts = [_HEAD.pack(version, flags, *counts, len(membership.details))]
        parts += [struct.pack(f"<{count}Q", *group) for count, group in zip(counts, groups, strict=True)]
        for node_id, data in membership.details:
            if len(data) > DETAILS_BYTES_MAX:
                raise ValueError(f"member details must be at most {DETAILS_BYTES_MAX} bytes, got {len(data)}")
            parts += [_DETAILS.pack(node_id, len(data)), data]
        if version != VERSION:
            parts.append(_COUNT.pack(len(membership.labels)))
            for node_id, labels in membership.labels:
                parts += [_ID.pack(node_id), encode_labels(labels)]
            parts.append(encode_settings(membership.ack))
        if version == VERSION_WITH_KINDS:
            parts += [_COUNT.pack(len(membership.command_kinds)), bytes(membership.command_kinds)]
    except struct.error as error:
        raise ValueError(f"invalid membership: {error}") from None
    data = b"".join(parts)
    # Check the round trip, so that an invalid value never reaches the disk.
    if decode_membership(data) != membership:
        raise ValueError("invalid membership: ids or details are out of order")
    return data


def decode_membership(data: bytes | memoryview) -> Membership:
    """Return the Membership in `data`. Raises ValueError if it contains anything else."""
    data = bytes(data)
    if len(data) > MEMBERSHIP_BYTES_MAX:
        raise ValueError(f"a membership must be at most {MEMBERSHIP_BYTES_MAX} bytes, got {len(data)}")
    try:
        version, flags, *counts, details_count = _HEAD.unpack_from(data)
        if not VERSION <= version <= VERSION_WITH_KINDS or flags not in (0, _AUTO_LEAVE):
            raise ValueError(f"unsupported membership: version {version}, flags {flags:#x}")
        offset = _HEAD.size
        groups: list[tuple[NodeId, ...]] = []
        for count in counts:
            groups.append(struct.unpack_from(f"<{count}Q", data, offset))
            offset += 8 * count
        details = []
        for _ in range(details_count):
            node_id, length = _DETAILS.unpack_from(data, offset)
            offset += _DETAILS.size + length
            if length > DETAILS_BYTES_MAX or offset > len(data):
                raise ValueError("member details are truncated or too long")
            details.append((node_id, data[offset - length : offset]))
        labels: list[tuple[NodeId, Labels]] = []
        ack = NO_ACKS
        kinds = b""
        if version != VERSION:
            labels, ack, offset = _read_acks(data, offset)
            if version == VERSION_WITH_ACKS and not labels and ack == NO_ACKS:
                raise ValueError("a version 2 membership must have labels or an ack policy")
        if version == VERSION_WITH_KINDS:
            (count,) = _COUNT.unpack_from(data, offset)
            offset += _COUNT.size + count
            kinds = data[offset - count : offset]
            if not kinds or any(low >= high for low, high in pairwise(kinds)):
                raise ValueError("command kinds are invalid, out of order, or duplicated")
    except struct.error:
        raise ValueError("truncated membership") from None
    if offset != len(data):
        raise ValueError(f"{len(data) - offset} trailing bytes after the membership")
    voters, learners, outgoing, learners_next, removed = groups
    for ids in (*groups[:4], [node_id for node_id, _ in details], [node_id for node_id, _ in labels]):
        if any(low >= high for low, high in pairwise(ids)):
            raise ValueError("member ids are out of order, or duplicated")
    membership = Membership(
        voters=frozenset(voters),
        learners=frozenset(learners),
        voters_outgoing=frozenset(outgoing),
        learners_next=frozenset(learners_next),
        auto_leave=bool(flags),
        details=tuple(details),
        removed=removed,
        labels=tuple(labels),
        ack=ack,
        command_kinds=tuple(kinds),
    )
    members = membership.members
    if members and not membership.voters:
        raise ValueError("a membership without voters must be empty")
    if len(members) > MEMBERS_MAX or len(removed) > REMOVED_MAX or len(set(removed)) < len(removed):
        raise ValueError("too many members, or a duplicate removed id")
    if any(node_id not in members for node_id, _ in details):
        raise ValueError("details refer to a non-member")
    if any(node_id not in members or not pairs for node_id, pairs in labels):
        raise ValueError("a label list is empty or refers to a non-member")
    return membership


def _read_acks(data: bytes, offset: int) -> tuple[list[tuple[NodeId, Labels]], AckSettings, int]:
    """Return the labels by member, the settings, and where they end."""
    (count,) = _COUNT.unpack_from(data, offset)
    offset += _COUNT.size
    member_labels = []
    for _ in range(count):
        (node_id,) = _ID.unpack_from(data, offset)
        labels, offset = read_labels(data, offset + _ID.size)
        member_labels.append((node_id, labels))
    ack, offset = read_settings(data, offset)
    return member_labels, ack, offset
