"""Derives events from samples of the nodes' states. Each event has a *frame*: the cluster's state after it.

Several events may occur between two samples. They are put in causal order: first faults, then role changes in
the order of the nodes' timestamps, then changes to the logs and the ack policy. The frames of faults and role
changes still show the logs from the earlier sample.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumlog_cli.console.ack_options import state_for_people
from quorumlog_cli.ui import logs
from quorumlog_cli.ui.states import Json, LinkFault, NodeState, Report, RoleChange, find_leader

EVENTS_MAX: Final = 200
"""A seven-node election produces about twenty events. Each event's frame takes up to about 100 kB."""
REPLACED_SHOWN_MAX: Final = 3
OPEN_PUTS_MAX: Final = 64
"""How many puts with an unknown outcome are followed. Each takes a click and several seconds."""
_NODE_FIELDS: Final = ("name", "process", "problem", "zone", "is_voter", "role", "term", "leader")
_LOG_FIELDS: Final = ("first_index", "last_index", "snapshot_index")


class Timeline:
    """The current state of the cluster, and the events that led to it."""

    def __init__(self) -> None:
        self.states: dict[str, NodeState] = {}
        self.tails: defaultdict[str, logs.LogTail] = defaultdict(partial(logs.LogTail, logs.Configurations()))
        self.events: deque[Json] = deque(maxlen=EVENTS_MAX)
        self._frames: deque[Json] = deque(maxlen=EVENTS_MAX)
        self._rows: list[Json] = []
        self._sampled_s = 0.0
        self._started_s: float | None = None
        self._last_changes: dict[str, RoleChange] = {}
        self._open_puts: deque[tuple[int, int, str]] = deque(maxlen=OPEN_PUTS_MAX)

    def present(self) -> Json:
        return frame([*self.states.values()], self._rows)

    def get_frame(self, event_id: int) -> Json | None:
        """Return an event's frame, or None if the event is unknown or was dropped."""
        pairs = zip(self.events, self._frames, strict=True)
        return next((event_frame for event, event_frame in pairs if event["id"] == event_id), None)

    def fate(self, index: int, term: int) -> logs.Fate | None:
        """Return what has become of an entry; None while that is open."""
        return next(filter(None, (tail.fate(index, term) for tail in self.tails.values())), None)

    def follow(self, index: int, term: int, key: str) -> None:
        """Add an event once the fate of a put with an unknown outcome is known."""
        self._open_puts.append((index, term, key))

    def interrupt(self) -> None:
        """Record that sampling stopped. The next sample becomes a new baseline."""
        self._started_s = None

    def add(self, states: Mapping[str, NodeState], reports: Sequence[Report], now_s: float) -> None:
        """Add a sample: the states of all nodes, and the reports received since the previous sample."""
        is_first_sample, policy = self._started_s is None, current_policy([*self.states.values()])
        if not is_first_sample:
            self._add_faults(states)
            self._add_role_changes(change for report in reports for change in report.role_changes)
        previous, self.states, self._sampled_s = self.states, dict(states), now_s
        overwritten = {
            report.state.name: self.tails[report.state.name].update(report.state, report.entries)
            for report in reports
        }
        self._rows = logs.rows([*states.values()], self.tails)
        if is_first_sample:
            self._started_s = now_s
            self._add_event(now_s, "watching")
        elif (new_policy := current_policy([*states.values()])) != policy:
            self._add_event(now_s, "policy", policy=new_policy)
        for name, entries in overwritten.items():
            if shown := entries[:REPLACED_SHOWN_MAX]:
                rows = logs.rows([*states.values()], self.tails, pinned=[entry.index for entry in shown])
                texts = [entry.text for entry in shown]
                self._add_event(now_s, "replaced", rows, node=name, count=len(entries), texts=texts)
        for name in () if is_first_sample else sorted(previous.keys() & states.keys()):
            self._add_compaction(previous[name], states[name])
        for index, term, key in [*self._open_puts]:
            if fate := self.fate(index, term):
                self._open_puts.remove((index, term, key))
                self._add_event(now_s, "fate", key=key, index=index, fate=fate)

    def _add_compaction(self, old: NodeState, new: NodeState) -> None:
        """Record a snapshot or compaction that advanced a log's first index. While a snapshot is being
        installed, the log already starts after entries that are not yet applied."""
        dropped, was_seen = new.first_index - 1, old.last_index > 0
        if new.snapshot_index > old.snapshot_index:
            self._add_event(self._sampled_s, "snapshot", node=new.name, index=new.snapshot_index)
        elif was_seen and max(old.first_index - 1, new.snapshot_index) < dropped <= new.applied_index:
            self._add_event(self._sampled_s, "compacted", node=new.name, index=dropped)

    def _add_faults(self, states: Mapping[str, NodeState]) -> None:
        """Record fault changes. Faults have no timestamps, so they get the time of the previous sample."""
        faults = link_faults(self.states.values())
        for name in sorted(self.states.keys() & states.keys()):
            old, new = self.states[name], states[name]
            if new.process != old.process:
                role = "" if old.process == "stopped" else old.role
                self.states[name] = replace(old, process=new.process, role=role, faults=new.faults)
                self._add_event(self._sampled_s, "process", node=name, process=new.process)
        for name in self.states.keys() & states.keys():
            self.states[name] = replace(self.states[name], faults=states[name].faults)
        if (new_faults := link_faults(self.states.values())) != faults:
            groups = sides([*self.states.values()])
            self._add_event(
                self._sampled_s, "network", sides=groups, faults=[f._asdict() for f in new_faults]
            )

    def _add_role_changes(self, changes: Iterable[RoleChange]) -> None:
        assert self._started_s is not None
        for change in sorted(changes, key=lambda change: change.unix_s):
            last, old = self._last_changes.get(change.node), self.states.get(change.node)
            if old is None or change.unix_s <= max(self._started_s, last.unix_s if last else 0):
                continue  # a node repeats its recent changes in every report
            self._last_changes[change.node] = change
            new = replace(old, role=change.role, term=change.term, leader=change.leader, replication=None)
            self.states[change.node] = new
            fields = change._asdict()
            if not 0 < old.term < change.term:  # a node reports its vote for as long as the term lasts
                fields["voted_for"] = ""
            self._add_event(fields.pop("unix_s"), "role", was_leader=old.role == "leader", **fields)

    def _add_event(self, unix_s: float, kind: str, rows: list[Json] | None = None, **fields: Any) -> None:
        event_id = self.events[-1]["id"] + 1 if self.events else 1
        self.events.append({"id": event_id, "unix_s": unix_s, "kind": kind, **fields})
        self._frames.append(frame([*self.states.values()], rows or self._rows))


def frame(states: Sequence[NodeState], rows: Sequence[Json]) -> Json:
    """Return everything that the page draws for one point in time, as JSON."""
    leader = find_leader(states)
    replication = leader.replication if leader else None
    return {
        "nodes": [{name: getattr(state, name) for name in _NODE_FIELDS + _LOG_FIELDS} for state in states],
        "leader": leader.name if leader else None,
        "faults": [fault._asdict() for fault in link_faults(states)],
        "sides": sides(states),
        "policy": current_policy(states),
        "majority_index": replication.majority_index if replication else None,
        "policy_index": replication.policy_index if replication else None,
        "rows": rows,
    }


def current_policy(states: Sequence[NodeState]) -> Json | None:
    """Return the ack policy according to the most up-to-date node, or None if it is off."""
    best = max(states, key=lambda state: (state.commit_index, state.role == "leader"), default=None)
    if best is None or best.policy is None:
        return None
    policy = dict(best.policy)
    policy["state"] = state_for_people(policy["state"], policy["on_timeout"])
    if policy.pop("is_met") is False and policy["state"] != "degraded":
        policy["state"] = "unmet"
    return policy


def link_faults(states: Iterable[NodeState]) -> list[LinkFault]:
    """Return one fault for each faulty direction of a link. Faults from both ends are merged."""
    merged: dict[tuple[str, str], LinkFault] = {}
    for fault in (fault for state in states for fault in state.faults):
        other = merged.get(fault[:2], LinkFault(*fault[:2]))
        merged[fault[:2]] = fault._replace(
            is_cut=fault.is_cut or other.is_cut,
            delay_ms=fault.delay_ms + other.delay_ms,
            loss_percent=fault.loss_percent + other.loss_percent * (1 - fault.loss_percent / 100),
        )
    return sorted(merged.values())


def sides(states: Sequence[NodeState]) -> list[list[str]]:
    """Return the groups of nodes that are connected by links which work in both directions.

    A stopped node reports no faults, so it must not merge two groups. It joins one that has not cut it off.
    """
    cut = {frozenset(fault[:2]) for fault in link_faults(states) if fault.is_cut}
    groups: list[list[str]] = []
    for state in sorted(states, key=lambda state: state.process == "stopped"):
        is_stopped = state.process == "stopped"
        quantifier = all if is_stopped else any
        joined = [group for group in groups if quantifier({state.name, other} not in cut for other in group)]
        joined = joined[:1] if is_stopped else joined
        groups = [group for group in groups if group not in joined]
        groups.append(sorted([state.name, *(name for group in joined for name in group)]))
    return sorted(groups)
