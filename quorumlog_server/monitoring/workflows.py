"""Metrics of workers and of the queues of workflow functions. The number of their series has a limit."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from prometheus_client.core import GaugeMetricFamily, Metric

from coordinator.storage.workflows import RunState
from quorumlog_server.monitoring.metrics import gauge

if TYPE_CHECKING:
    from coordinator.workflows.census import FunctionLoad

FUNCTIONS_MAX: Final = 100
"""The most functions that have series of their own. Any client can name a new one."""

_PREFIX: Final = "quorumlog_workflows_"
UNFINISHED: Final = _PREFIX + "unfinished"
FUNCTION_WORKERS: Final = _PREFIX + "function_workers"
UNSERVED_FUNCTIONS: Final = _PREFIX + "unserved_functions"


def workflow_metrics(workers: Mapping[str, int], functions: Sequence[FunctionLoad]) -> Iterator[Metric]:
    """`workers` has the number for each service. The coordinator limits the number of services."""
    by_service = GaugeMetricFamily(_PREFIX + "workers", "Live workers.", labels=["service"])
    for service, number in workers.items():
        by_service.add_metric([service], number)
    yield by_service
    yield gauge(
        UNSERVED_FUNCTIONS,
        "Functions that workflows or schedules need, and no live worker defines.",
        sum(load.is_unserved for load in functions),
    )
    labels = ["service", "function"]
    serving = GaugeMetricFamily(FUNCTION_WORKERS, "Live workers that define a function.", labels=labels)
    unfinished = GaugeMetricFamily(UNFINISHED, "Unfinished workflows.", labels=[*labels, "state"])
    ranked = sorted(functions, key=_urgency, reverse=True)
    for load in ranked[:FUNCTIONS_MAX]:
        serving.add_metric([load.service, load.function], load.workers)
        for state, number in load.workflows.items():
            unfinished.add_metric([load.service, load.function, state], number)
    if others := ranked[FUNCTIONS_MAX:]:
        for state in RunState:  # no service has an empty name
            unfinished.add_metric(["", "", state], sum(load.workflows[state] for load in others))
    yield serving
    yield unfinished


def _urgency(load: FunctionLoad) -> tuple[int, ...]:
    return load.is_unserved, load.workflows[RunState.QUEUED], sum(load.workflows.values())
