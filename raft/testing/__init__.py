"""Deterministic simulation testing: Raft clusters on a virtual clock, network and disk. A seed determines the
whole run.

`check` runs your own state machine on every node of such a cluster (docs/raft/embedding.md).
`python -m raft.testing --help` runs seeds. Begin with simulator.py. The folders:

    world           clock, network and disk, all virtual.
    faults          the faults that a seed plans, and their injection.
    nodes           the simulated nodes, each of which runs a raft.Node.
    actors          clients and operators.
    checkers        invariants after each step, and which responses clients may get.
    planted_bugs    bugs that the simulator must find.
    runs            one run with its counters and trace, many seeds, and the shrinking of a failing run.

VirtualClock, VirtualNetwork and PowerCutDisk know nothing of the simulator. Cluster and AnswerChecker can
check any other run that reports its events to them.
"""

from raft.testing.check import CheckFailed, check

__all__ = [
    "CheckFailed",
    "check",
]
