"""The faulty links between the nodes, and the sides into which they split the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from quorumlog_cli.ui.states import LinkFault, NodeState


def link_faults(states: Iterable[NodeState]) -> list[LinkFault]:
    """Return one fault for each faulty direction of a link. Both of its ends may inject one."""
    found: dict[tuple[str, str], LinkFault] = {}
    for fault in (fault for state in states for fault in state.faults):
        other = found.get(fault[:2], LinkFault(*fault[:2]))
        found[fault[:2]] = fault._replace(
            is_cut=fault.is_cut or other.is_cut,
            delay_ms=fault.delay_ms + other.delay_ms,
            loss_percent=fault.loss_percent + other.loss_percent * (1 - fault.loss_percent / 100),
        )
    return sorted(found.values())


def sides(states: Sequence[NodeState]) -> list[list[str]]:
    """Return the groups of nodes that are connected by links which work in both directions.

    A stopped node has forgotten its faults, so it connects nobody: it joins a side that has not cut it off.
    """
    cut = {frozenset(fault[:2]) for fault in link_faults(states) if fault.is_cut}
    groups: list[list[str]] = []
    for state in sorted(states, key=lambda state: state.process == "stopped"):
        is_stopped = state.process == "stopped"
        holds = all if is_stopped else any
        joined = [group for group in groups if holds({state.name, other} not in cut for other in group)]
        joined = joined[:1] if is_stopped else joined
        groups = [group for group in groups if group not in joined]
        groups.append(sorted([state.name, *(name for group in joined for name in group)]))
    return sorted(groups)
