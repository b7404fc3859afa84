"""The answer to `{"op": "observe", "after": INDEX}`: this member's part in Raft, for the live view.

It is computed on request from what the member has anyway, and sends no message. So it also works in a
minority, and costs nothing while nobody asks. The cost of one answer does not grow with the load.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from kvstore.store import Store
from quorumlog_server.entry_descriptions import describe
from raft import LogIndex, Node, NodeStatus
from raft.internal import policy_index

OLDEST_ENTRIES_MAX: Final = 8
NEWEST_ENTRIES_MAX: Final = 48
"""Of more entries, those in the middle are left out. The oldest show what has replaced uncommitted ones."""
READ_BYTES_MAX: Final = 1024 * 1024
"""Either end stops after this much data, since the event loop waits meanwhile."""


def observe(node: Node, store: Store, after: LogIndex) -> dict[str, Any]:
    """Return the state of this member, with its entries after the index `after`. Raises StorageError."""
    status = node.status()
    return {
        "role": "learner" if node.is_learner else status.role.value,
        "term": status.term,
        "leader": status.leader,
        "first_index": status.first_index,
        "snapshot_index": status.snapshot_index,
        "last_index": status.last_index,
        "stable_index": status.stable_index,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "entries": _entries(node, range(max(after + 1, status.first_index), status.last_index + 1)),
        "role_changes": [
            change._asdict() | {"role": change.role.value, "leader_reason": change.leader_reason.name.lower()}
            for change in node.role_changes
        ],
        "members": [
            {"id": i, "peer_urls": each.peer_urls, "is_learner": each.is_learner, "labels": dict(each.labels)}
            for i, each in node.members.items()
        ],
        "policy": _policy(node),
        "replication": _replication(node, status),
        "is_auth_enabled": store.auth.is_enabled,
    }


def _entries(node: Node, indexes: range) -> list[dict[str, Any]]:
    newest = [*_described(node, reversed(indexes[-NEWEST_ENTRIES_MAX:]))]
    older = indexes[: len(indexes) - len(newest)]
    return [*_described(node, older[:OLDEST_ENTRIES_MAX]), *reversed(newest)]


def _described(node: Node, indexes: Iterable[LogIndex]) -> Iterator[dict[str, Any]]:
    read_bytes = 0
    for index in indexes:
        if read_bytes >= READ_BYTES_MAX or (entry := node.log_entry(index)) is None:
            return
        read_bytes += len(entry.data)
        yield {"index": index, "term": entry.term, **describe(entry)._asdict()}


def _policy(node: Node) -> dict[str, Any] | None:
    settings = node.acks.settings
    if not settings.policy.is_on:
        return None
    return {
        "state": settings.state.value,
        "replicas": settings.policy.requirement.replicas,
        "rules": [str(rule) for rule in settings.policy.requirement.rules],
        "on_timeout": settings.policy.on_timeout.value,
        "is_met": node.ack_stats.health.is_met,
    }


def _replication(node: Node, status: NodeStatus) -> dict[str, Any] | None:
    """Return how far the members have the log. Only the leader knows that without asking."""
    if status.leader != status.node_id:
        return None
    view = node.acks
    persisted = {i: member.persisted_index for i, member in view.members.items()}
    policy = view.settings.policy
    return {
        "persisted": [*persisted.items()],
        "majority_index": view.membership.quorum_index(persisted),
        "policy_index": policy_index(policy.requirement, view) if policy.is_on else None,
    }
