"""Metrics of distributed transactions. The number of their series has a limit."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Final

from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily, Metric

from coordinator.metrics import BOUNDS_S, FINAL, Counts
from coordinator.models import MODELS
from coordinator.transaction import Result
from quorumlog_server.monitoring.metrics import gauge
from quorumlog_server.monitoring.workflows import workflow_metrics

if TYPE_CHECKING:
    from coordinator.participants import Participant
    from coordinator.runtime import Statistics

PARTICIPANTS_MAX: Final = 20
"""Only those that have failed for longest have a series of their own."""
RECORDS_MAX: Final = 20
"""The most unreadable records that have a series of their own."""

_BOUNDS: Final = (*(f"{bound:g}" for bound in BOUNDS_S), "+Inf")
_PREFIX: Final = "quorumlog_transactions_"


def transaction_metrics(seen: Statistics, unix_ms: int) -> Iterator[Metric]:
    state = seen.state
    unfinished = GaugeMetricFamily(_PREFIX + "unfinished", "Unfinished transactions.", labels=["status"])
    for status, number in seen.unfinished.items():
        unfinished.add_metric([status], number)
    yield unfinished
    yield gauge(_PREFIX + "oldest_seconds", "Age of the oldest unfinished transaction.", seen.oldest_s)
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
    yield gauge(
        _PREFIX + "halted", "Whether transactions wait because no node executes them.", seen.is_halted
    )
    yield from _unreadable(seen.unreadable)
    yield from _counts(seen.counts)
    yield from _participants(state.participants, unix_ms)
    yield from workflow_metrics(seen.workers, seen.functions)


def closed_metric(is_closed: bool) -> Metric:
    return gauge(
        "quorumlog_coordinator_closed",
        "Whether the coordinator refuses its clients for lack of a token file.",
        is_closed,
    )


def _unreadable(problems: Mapping[str, str]) -> Iterator[Metric]:
    yield gauge(_PREFIX + "unreadable_records", "Records that this member has failed to read.", len(problems))
    named = GaugeMetricFamily(
        _PREFIX + "unreadable_record", "1 for each of the first of those records.", labels=["key", "problem"]
    )
    for key, problem in islice(problems.items(), RECORDS_MAX):
        named.add_metric([key, problem], 1)
    yield named


def _counts(counts: Counts) -> Iterator[Metric]:
    """Yield counters for all models and final statuses from the start, so that monitors see the first
    increase."""
    begun = Metric(_PREFIX + "begun", "Transactions started.", "counter")
    ended = Metric(_PREFIX + "ended", "Transactions finished.", "counter")
    for model in MODELS:
        begun.add_sample(begun.name + "_total", {"type": model}, counts.begun[model])
        for status in FINAL:
            labels = {"type": model, "status": status.value}
            ended.add_sample(ended.name + "_total", labels, counts.ended[model, status])
    yield begun
    yield ended
    calls = Metric(_PREFIX + "calls", "Calls to participants.", "counter")
    for result in Result:
        if result is not Result.LOST:  # then nobody knows whether it was made
            calls.add_sample(calls.name + "_total", {"result": result}, counts.calls[result])
    yield calls
    times = HistogramMetricFamily(
        _PREFIX + "seconds", "Duration of finished transactions.", labels=["status"]
    )
    for status, known in counts.times.items():
        buckets = list(zip(_BOUNDS, accumulate(known.counts), strict=True))
        times.add_metric([status], buckets, known.total_s)
    yield times


def _participants(participants: tuple[Participant, ...], unix_ms: int) -> Iterator[Metric]:
    prefix = "quorumlog_participants_"
    addresses = [each for each in participants if each.address.count("/") == 2]
    yield gauge(
        prefix + "waiting",
        "Transactions that are waiting for a participant.",
        sum(each.waiting for each in addresses),
    )
    failing = [each for each in participants if each.failing_since_unix_ms]
    yield gauge(prefix + "failing", "Participant addresses and routes that are failing.", len(failing))
    seconds = GaugeMetricFamily(
        prefix + "failing_seconds", "How long each address or route has been failing.", labels=["participant"]
    )
    for each in sorted(failing, key=lambda each: each.failing_since_unix_ms)[:PARTICIPANTS_MAX]:
        seconds.add_metric([each.address], max(unix_ms - each.failing_since_unix_ms, 0) / 1000)
    yield seconds
