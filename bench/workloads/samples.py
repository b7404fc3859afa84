"""Derives latencies, stalls and errors from the samples that the generator records under steady load."""

import csv
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

TIMEOUT_US = 5_000_000
"""The deadline of a request, measured from its scheduled time."""
MIX = ("get", "write", "list", "renew")
"""The kinds of requests that make up a phase's rate."""


class Sample(NamedTuple):
    member: int
    due_us: int
    ended_us: int
    error: str

    @property
    def latency_us(self) -> int:
        """A failure counts as a timeout, so that refusing requests does not improve the percentiles."""
        return max(self.ended_us - self.due_us, TIMEOUT_US if self.error else 0)


def summarize(lines: Iterable[str], seconds: float) -> dict[str, Any]:
    """Return the figures of a phase. Each line has a kind and the fields of a Sample, as CSV."""
    by_kind: dict[str, list[Sample]] = defaultdict(list)
    for kind, member, due_us, ended_us, error in csv.reader(lines):
        by_kind[kind].append(Sample(int(member), int(due_us), int(ended_us), error))
    errors = Counter(
        f"{kind}: {sample.error}" for kind, samples in by_kind.items() for sample in samples if sample.error
    )
    mix = [by_kind.get(kind, []) for kind in MIX]
    return {
        "throughput_per_s": sum(not sample.error for samples in mix for sample in samples) / seconds,
        "stall_us": max(map(longest_stall_us, mix)),
        "latency_us": {kind: _percentiles(samples) for kind, samples in by_kind.items()},
        "errors": [{"reason": reason, "count": count} for reason, count in errors.most_common()],
    }


def _percentiles(samples: Sequence[Sample]) -> dict[str, int]:
    ordered = sorted(sample.latency_us for sample in samples)
    count = len(ordered)
    return {"count": count, "p50": ordered[count // 2], "p99": ordered[count * 99 // 100], "max": ordered[-1]}


def longest_stall_us(samples: Sequence[Sample]) -> int:
    """Return the longest time for which a member had requests pending, and none succeeded."""
    steps = [(sample.member, sample.due_us, False, False) for sample in samples]
    steps += [(sample.member, sample.ended_us, True, not sample.error) for sample in samples]
    longest_us = since_us = pending = 0
    for _, now_us, is_end, is_success in sorted(steps):
        if pending:
            longest_us = max(longest_us, now_us - since_us)
        if is_success or not pending:
            since_us = now_us
        pending += -1 if is_end else 1
    return longest_us
