"""The HTTP endpoints for health probes and monitoring, with etcd's paths, responses and metrics."""

from typing import Final

METRICS: Final = "text/plain; version=0.0.4; charset=utf-8"
"""The media type of /metrics."""

ARCHIVED_METRIC: Final = "quorumlog_last_archived_timestamp_seconds"
ARCHIVER_REFUSED_METRIC: Final = "quorumlog_archiver_refused_timestamp_seconds"
