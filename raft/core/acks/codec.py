"""Encodes labels and ack policies, for a configuration and for a request to change it.

    labels:    count u8, then each: length u8, name, length u8, value      (names in ascending order)
    policy:    replicas u8 | stage u8 | wait point u8 | on timeout u8 | flags u8 | timeout u32 | hold u32
               | count u8, then each rule: length u8, label, length u8, value, count u8
    settings:  state u8, policy

Numbers are little-endian, and strings are ASCII. Each value has exactly one encoding. Invalid input always
raises ValueError: the bytes come from disk or a peer, and stay in the log forever.
"""

import struct
from itertools import pairwise
from typing import Final

from raft.core.acks.types import (
    LABEL_CHARS_MAX,
    LABELS_MAX,
    RULES_MAX,
    AckPolicy,
    AckRequirement,
    AckSettings,
    AckStage,
    AckState,
    LabelRule,
    OnTimeout,
    WaitPoint,
    check_label,
)
from raft.core.types import Labels

LABELS_BYTES_MAX: Final = 1 + LABELS_MAX * 2 * (1 + LABEL_CHARS_MAX)
"""The maximum encoded size of one member's labels."""
POLICY_BYTES_MAX: Final = 14 + RULES_MAX * (3 + 2 * LABEL_CHARS_MAX)

# The position in each tuple is the number used on disk and on the wire: never reorder.
_STAGES = (AckStage.PERSISTED, AckStage.APPLIED)
_WAIT_POINTS = (WaitPoint.AFTER_APPLY, WaitPoint.BEFORE_APPLY)
_ON_TIMEOUT = (OnTimeout.FAIL, OnTimeout.DEGRADE)
_STATES = (AckState.SYNC, AckState.DEGRADED, AckState.RECOVERING)


_COUNTS_LEARNERS = 1
_WAIT_NO_REPLICA = 2
_POLICY = struct.Struct("<BBBBBIIB")


def check_labels(labels: Labels) -> None:
    """Raise ValueError unless the labels are valid, sorted and unique."""
    if len(labels) > LABELS_MAX:
        raise ValueError(f"a member has {len(labels)} labels, but at most {LABELS_MAX} are allowed")
    for name, value in labels:
        check_label(name, value)
    if any(low >= high for (low, _), (high, _) in pairwise(labels)):
        raise ValueError("member labels are out of order, or duplicated")


def check_settings(ack: AckSettings) -> None:
    """Raise ValueError if the policy is off and its state is not SYNC."""
    if ack.state is not AckState.SYNC and not ack.policy.is_on:
        raise ValueError(f"the ack policy is off, but its state is {ack.state.value}")


def encode_labels(labels: Labels) -> bytes:
    check_labels(labels)
    return b"".join([bytes([len(labels)]), *(_encode_text(text) for pair in labels for text in pair)])


def encode_policy(policy: AckPolicy) -> bytes:
    required = policy.requirement
    flags = _COUNTS_LEARNERS * required.counts_learners + _WAIT_NO_REPLICA * policy.wait_no_replica
    parts = [
        _POLICY.pack(
            required.replicas,
            _STAGES.index(required.stage),
            _WAIT_POINTS.index(policy.wait_point),
            _ON_TIMEOUT.index(policy.on_timeout),
            flags,
            policy.wait_timeout_ms,
            policy.recover_hold_ms,
            len(required.rules),
        )
    ]
    for rule in required.rules:
        parts += [_encode_text(rule.label), _encode_text(rule.value), bytes([rule.count])]
    return b"".join(parts)


def encode_settings(ack: AckSettings) -> bytes:
    check_settings(ack)
    return bytes([_STATES.index(ack.state)]) + encode_policy(ack.policy)


def read_labels(data: bytes, offset: int) -> tuple[Labels, int]:
    """Return the labels at `offset`, and their end offset."""
    count, offset = _read_byte(data, offset)
    if count > LABELS_MAX:
        raise ValueError(f"a member has {count} labels, but at most {LABELS_MAX} are allowed")
    pairs = []
    for _ in range(count):
        name, offset = _read_text(data, offset)
        value, offset = _read_text(data, offset)
        pairs.append((name, value))
    labels = tuple(pairs)
    check_labels(labels)
    return labels, offset


def read_settings(data: bytes, offset: int) -> tuple[AckSettings, int]:
    """Return the settings at `offset`, and their end offset."""
    number, offset = _read_byte(data, offset)
    state = _decode_enum(_STATES, number)
    policy, offset = _read_policy(data, offset)
    ack = AckSettings(policy, state)
    check_settings(ack)
    return ack, offset


def decode_labels(data: bytes) -> Labels:
    """Return the labels in `data`. Raises ValueError if it contains anything else."""
    labels, end = read_labels(data, 0)
    if end != len(data):
        raise ValueError(f"{len(data) - end} trailing bytes after the labels")
    return labels


def decode_policy(data: bytes) -> AckPolicy:
    """Return the policy in `data`. Raises ValueError if it contains anything else."""
    policy, end = _read_policy(data, 0)
    if end != len(data):
        raise ValueError(f"{len(data) - end} trailing bytes after the ack policy")
    return policy


def _read_policy(data: bytes, offset: int) -> tuple[AckPolicy, int]:
    try:
        replicas, stage, wait_point, on_timeout, flags, timeout_ms, hold_ms, count = _POLICY.unpack_from(
            data, offset
        )
    except struct.error:
        raise ValueError("truncated ack policy") from None
    if flags > (_COUNTS_LEARNERS | _WAIT_NO_REPLICA) or count > RULES_MAX:
        raise ValueError(f"invalid ack policy: flags {flags:#x}, {count} rules")
    offset += _POLICY.size
    rules = []
    for _ in range(count):
        label, offset = _read_text(data, offset)
        value, offset = _read_text(data, offset)
        rule_count, offset = _read_byte(data, offset)
        rules.append(LabelRule(label, value, rule_count))
    policy = AckPolicy(
        requirement=AckRequirement(
            replicas=replicas,
            rules=tuple(rules),
            stage=_decode_enum(_STAGES, stage),
            counts_learners=bool(flags & _COUNTS_LEARNERS),
        ),
        wait_point=_decode_enum(_WAIT_POINTS, wait_point),
        wait_timeout_ms=timeout_ms,
        on_timeout=_decode_enum(_ON_TIMEOUT, on_timeout),
        wait_no_replica=bool(flags & _WAIT_NO_REPLICA),
        recover_hold_ms=hold_ms,
    )
    return policy, offset


def _decode_enum[Value](values: tuple[Value, ...], number: int) -> Value:
    if number >= len(values):
        raise ValueError(f"unknown {type(values[0]).__name__} {number}")
    return values[number]


def _encode_text(text: str) -> bytes:
    data = text.encode("ascii")
    return bytes([len(data)]) + data


def _read_byte(data: bytes, offset: int) -> tuple[int, int]:
    if offset >= len(data):
        raise ValueError("truncated labels or ack policy")
    return data[offset], offset + 1


def _read_text(data: bytes, offset: int) -> tuple[str, int]:
    length, offset = _read_byte(data, offset)
    end = offset + length
    if length > LABEL_CHARS_MAX or end > len(data):
        raise ValueError("a label is truncated or too long")
    # A UnicodeDecodeError is a ValueError.
    return data[offset:end].decode("ascii"), end
