"""What a member says while it has stopped serving (quorumlog_server.member.member), and afterwards.

Its client ports then speak only HTTP/1.1. So gRPC clients find it down, and send it nothing: etcd's would not
retry a write that it refused. Probes, monitors and `quorumlog doctor` still learn why.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from ngrpc.http_server.messages import Request, Response, text_response
from quorumlog_server.monitoring import METRICS
from quorumlog_server.monitoring.unready import answer_unready

if TYPE_CHECKING:
    from prometheus_client.core import Metric

ASIDE_METRIC: Final = "quorumlog_stepped_aside"
STEPS_METRIC: Final = "quorumlog_steps_aside"


class Cause(Enum):
    """Why a member stops serving. The values are labels of a metric."""

    FULL_DISK = "full_disk"
    NO_ROOM_FOR_SNAPSHOT = "no_room_for_snapshot"
    UNUSABLE_DIRECTORY = "unusable_directory"

    @property
    def text(self) -> str:
        return {
            Cause.FULL_DISK: "its disk is nearly full",
            Cause.NO_ROOM_FOR_SNAPSHOT: "it needs a snapshot, for which its disk has no room",
            Cause.UNUSABLE_DIRECTORY: "it cannot use its data directory, and waits to rejoin",
        }[self]


@dataclass(slots=True)
class AsideStatus:
    """Lasts as long as the process."""

    cause: Cause | None = None
    """None while the member serves."""
    reason: str = ""
    """What probes are told."""
    steps: int = 0
    """How often it has stopped serving."""
    states_discarded: int = 0
    is_state_discarded: bool = False
    """Whether the state was discarded to make room, and no snapshot has replaced it yet. It must not be
    rebuilt from the log, which would fill the disk again."""

    @contextmanager
    def lasting(self, cause: Cause) -> Iterator[None]:
        """Count the member as having stopped serving during the block."""
        self.cause, self.reason = cause, f"this member has stepped aside: {cause.text}"
        self.steps += 1
        try:
            yield
        finally:
            self.cause = None

    def explain(self, reason: str) -> None:
        self.reason = reason

    def metrics(self) -> list[Metric]:
        # Imported late: it takes 2 MB of memory.
        from prometheus_client.core import GaugeMetricFamily

        from quorumlog_server.monitoring.metrics import counter

        aside = GaugeMetricFamily(ASIDE_METRIC, "Whether this member has stepped aside.", labels=["cause"])
        for cause in Cause:
            aside.add_metric([cause.value], cause is self.cause)
        return [
            aside,
            counter(STEPS_METRIC, "How often this member has stepped aside.", self.steps),
            counter(
                "quorumlog_states_discarded",
                "How often this member has discarded its state, to make room for a snapshot.",
                self.states_discarded,
            ),
        ]

    async def answer(self, request: Request) -> Response:
        """Answer any request to a member that has stopped serving."""
        if request.path != "/metrics":
            return await answer_unready(request, self.reason)
        from quorumlog_server.monitoring.metrics import as_text

        return text_response(HTTPStatus.OK, as_text(self.metrics()), METRICS)
