"""Deterministic simulation testing: Raft clusters on a virtual clock, network and disk. A seed determines the
whole run.

`check` runs your own state machine on every node of such a cluster (docs/raft/embedding.md).
Start reading at simulator.py.
"""

from raft.testing.check import CheckFailed, check

__all__ = [
    "CheckFailed",
    "check",
]
