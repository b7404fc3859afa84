"""Metrics of distributed transactions and workflows. Their cardinality is bounded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Final

from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily, Metric

from coordinator.metrics import BOUNDS_S, FINAL, Metrics
from coordinator.models import MODELS
from coordinator.storage.workflows import RunState
from coordinator.transaction import Result
from raft.metrics import gauge, gauges

if TYPE_CHECKING:
    from coordinator.participants.reports import Participant
    from coordinator.runtime import Statistics
    from coordinator.workflows.census import FunctionLoad

PARTICIPANTS_MAX: Final = 20
"""The maximum number of participants with their own series. The longest-failing ones are chosen."""
RECORDS_MAX: Final = 20
"""The maximum number of unreadable records with their own series."""

_BOUNDS: Final = (*(f"{bound:g}" for bound in BOUNDS_S), "+Inf")
_PREFIX: Final = "quorumlog_transactions_"

FUNCTIONS_MAX: Final = 100
"""The maximum number of functions with their own series, since any client can name a new function."""

_WORKFLOW_PREFIX: Final = "quorumlog_workflows_"
UNFINISHED: Final = _WORKFLOW_PREFIX + "unfinished"
FUNCTION_WORKERS: Final = _WORKFLOW_PREFIX + "function_workers"
UNSERVED_FUNCTIONS: Final = _WORKFLOW_PREFIX + "unserved_functions"


def transaction_metrics(stats: Statistics, unix_ms: int) -> Iterator[Metric]:
    state = stats.state
    by_status = {(status,): number for status, number in stats.unfinished.items()}
    yield gauges(_PREFIX + "unfinished", "Unfinished transactions.", ["status"], by_status)
    yield gauge(_PREFIX + "oldest_seconds", "Age of the oldest unfinished transaction.", stats.oldest_s)
    yield gauge(
        _PREFIX + "attention",
        "Transactions that need attention: an operator must intervene.",
        state.attention,
    )
    yield gauge(
        _PREFIX + "paused",
        "Whether all transactions are paused after a restore from a backup.",
        state.is_paused,
    )
    yield gauge(_PREFIX + "halted", "Whether no node is executing transactions.", stats.is_halted)
    yield from _unreadable(stats.unreadable)
    yield from _counters(stats.metrics)
    yield from _participants(state.participants, unix_ms)
    yield from workflow_metrics(stats.workers, stats.functions)


def closed_metric(is_closed: bool) -> Metric:
    return gauge(
        "quorumlog_coordinator_closed",
        "Whether the coordinator rejects clients because it has no token file.",
        is_closed,
    )


def _unreadable(problems: Mapping[str, str]) -> Iterator[Metric]:
    yield gauge(_PREFIX + "unreadable_records", "Records that this member has failed to read.", len(problems))
    named = dict.fromkeys(islice(problems.items(), RECORDS_MAX), 1)
    text = "1 for each unreadable record, up to a limit."
    yield gauges(_PREFIX + "unreadable_record", text, ["key", "problem"], named)


def _counters(metrics: Metrics) -> Iterator[Metric]:
    """Yield counters for all models and final statuses up front, so that monitors see the first increase."""
    begun = Metric(_PREFIX + "begun", "Transactions started.", "counter")
    ended = Metric(_PREFIX + "ended", "Transactions finished.", "counter")
    for model in MODELS:
        begun.add_sample(begun.name + "_total", {"type": model}, metrics.begun[model])
        for status in FINAL:
            labels = {"type": model, "status": status.value}
            ended.add_sample(ended.name + "_total", labels, metrics.ended[model, status])
    yield begun
    yield ended
    calls = Metric(_PREFIX + "calls", "Calls to participants.", "counter")
    for result in Result:
        if result is not Result.LOST:  # a lost call may never have been made
            calls.add_sample(calls.name + "_total", {"result": result}, metrics.calls[result])
    yield calls
    times = HistogramMetricFamily(
        _PREFIX + "seconds", "Duration of finished transactions.", labels=["status"]
    )
    for status, durations in metrics.times.items():
        buckets = list(zip(_BOUNDS, accumulate(durations.counts), strict=True))
        times.add_metric([status], buckets, durations.total_s)
    yield times


def _participants(participants: tuple[Participant, ...], unix_ms: int) -> Iterator[Metric]:
    prefix = "quorumlog_participants_"
    addresses = [p for p in participants if p.address.count("/") == 2]
    yield gauge(
        prefix + "waiting",
        "Transactions that are waiting for a participant.",
        sum(p.waiting for p in addresses),
    )
    failing = [p for p in participants if p.failing_since_unix_ms]
    yield gauge(prefix + "failing", "Participant addresses and routes that are failing.", len(failing))
    seconds = GaugeMetricFamily(
        prefix + "failing_seconds", "How long each address or route has been failing.", labels=["participant"]
    )
    for p in sorted(failing, key=lambda p: p.failing_since_unix_ms)[:PARTICIPANTS_MAX]:
        seconds.add_metric([p.address], max(unix_ms - p.failing_since_unix_ms, 0) / 1000)
    yield seconds


def workflow_metrics(workers: Mapping[str, int], functions: Sequence[FunctionLoad]) -> Iterator[Metric]:
    """Yield the metrics of workers and functions. `workers` is the worker count per service.
    The coordinator limits the number of services."""
    by_service = {(service,): number for service, number in workers.items()}
    yield gauges(_WORKFLOW_PREFIX + "workers", "Live workers.", ["service"], by_service)
    yield gauge(
        UNSERVED_FUNCTIONS,
        "Functions that workflows or schedules need but no live worker defines.",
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
