"""The operator's view of a service: its workers, and its workflow counts by function and state.

States are not stored, but derived from the node's index (`index.py`), which groups the running, queued and
halted workflows. There may be millions of waiting workflows, so they are never enumerated: their count is the
function's total minus the counts of the other states.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from coordinator.storage.workflows import RunState
from coordinator.workflows.index import Service
from coordinator.workflows.leases import Heartbeat


class LiveWorker(NamedTuple):
    service: str
    id: str
    host: str
    """Empty if the worker has not reported it."""
    functions: tuple[str, ...] | None
    """None if the worker announced no functions, in which case it may get any workflow."""
    running: int
    silent_s: float
    """The time since its last heartbeat."""


class FunctionLoad(NamedTuple):
    """A workflow function that a worker defines, or that an unfinished workflow or a schedule needs."""

    service: str
    function: str
    """The name, which may be empty for workflows without a journal."""
    workers: int
    """How many live workers can run it."""
    workflows: Mapping[RunState, int]
    schedules: int
    """The number of active schedules that start it."""
    at_once: int
    per_minute: int

    @property
    def is_unserved(self) -> bool:
        return not self.workers


class Census:
    """A snapshot of one service. Use it before the next `await`."""

    def __init__(self, name: str, service: Service, now_s: float, scheduled: Mapping[str, int]) -> None:
        """`now_s` is the monotonic time. `scheduled` is the number of schedules per function."""
        self.name = name
        self._service = service
        self._now_s = now_s
        self._scheduled = scheduled

    def workers(self) -> Iterator[LiveWorker]:
        for worker, heartbeat in self._heartbeats():
            functions = None if heartbeat.functions is None else tuple(sorted(heartbeat.functions))
            running = len(self._service.by_worker.get(worker, ()))
            yield LiveWorker(
                self.name, worker, heartbeat.host, functions, running, self._now_s - heartbeat.seen_s
            )

    def functions(self) -> Iterator[FunctionLoad]:
        announced = [heartbeat.functions for _, heartbeat in self._heartbeats()]
        limits = {name: each for functions in announced for name, each in (functions or {}).items()}
        workers_by_function = Counter(name for functions in announced for name in functions or ())
        generic_workers = announced.count(None)
        counts: defaultdict[str, Counter[RunState]] = defaultdict(Counter)
        for function, state, gids in self._service.groups():
            counts[function][state] += len(gids)
        for function in sorted({*limits, *self._service.unfinished, *self._scheduled}):
            state_counts = counts[function]
            state_counts[RunState.WAITING] = self._service.unfinished[function] - state_counts.total()
            yield FunctionLoad(
                self.name,
                function,
                workers_by_function[function] + generic_workers if function else len(announced),
                {state: state_counts[state] for state in RunState},
                self._scheduled.get(function, 0),
                *limits.get(function, (0, 0)),
            )

    def _heartbeats(self) -> Iterator[tuple[str, Heartbeat]]:
        """Yield the heartbeats of live workers. Leases do not expire while the cluster is idle, so a service
        without unfinished workflows has its heartbeats checked against real time as well."""
        service = self._service
        for worker in service.workers():
            if service.runs or not service.heartbeats[worker].is_overdue(self._now_s):
                yield worker, service.heartbeats[worker]


def in_state(services: Collection[Service], state: RunState, function: str) -> Callable[[str], bool]:
    """Return a fast predicate for whether a workflow id is in `state`. If `function` is given, the predicate
    also rejects most, but not all, workflows of other functions."""
    groups = [group for service in services for group in service.groups()]
    if state is not RunState.WAITING:
        return _union(
            gids
            for name, group_state, gids in groups
            if group_state is state and (not function or name in (function, ""))
        ).__contains__
    not_waiting = _union(gids for _, _, gids in groups)
    tests = [service.runs.suspended_predicate(function) for service in services if service.runs.suspended]
    return lambda gid: gid not in not_waiting and any(test(gid) for test in tests)


def _union(groups: Iterable[Collection[str]]) -> set[str]:
    return set[str]().union(*groups)
