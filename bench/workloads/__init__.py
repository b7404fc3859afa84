"""Compares quorumlog with etcd under the workloads of etcd's users, through etcd's own Go client."""

from typing import Final

OURS: Final = "quorumlog"
PEER: Final = "etcd"
"""The system that quorumlog is compared with (not a Raft peer)."""
