"""Reads labelled series from the metrics of a member."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample


def samples(metrics: str, name: str, *labels: str) -> list[Sample]:
    """Return the series of one metric that have these labels. Ignore the rest: a proxy may have answered."""
    lines = [line for line in metrics.splitlines() if line.startswith(name + "{")]
    try:
        found = [
            each for family in text_string_to_metric_families("\n".join(lines)) for each in family.samples
        ]
    except ValueError:
        return []
    return [each for each in found if each.labels.keys() >= {*labels}]
