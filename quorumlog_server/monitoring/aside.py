"""What a member says while it has stepped aside (quorumlog_server.member.aside), and afterwards.

Its client ports then speak only HTTP/1.1. So gRPC clients find it down, and send it nothing: etcd's would not
retry a write that it refused. Probes, monitors and `quorumlog doctor` still learn why.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from ngrpc.http_messages import Request, Response, text_response
from quorumlog_server.monitoring import METRICS
from quorumlog_server.monitoring.unready import answer_unready

if TYPE_CHECKING:
    from prometheus_client.core import Metric

ASIDE_METRIC: Final = "quorumlog_stepped_aside"
STEPS_METRIC: Final = "quorumlog_steps_aside"


class Cause(Enum):
    """Why a member steps aside. The values are labels of a metric."""

    FULL_DISK = "full_disk"
    NO_ROOM_FOR_SNAPSHOT = "no_room_for_snapshot"

    @property
    def text(self) -> str:
        if self is Cause.FULL_DISK:
            return "its disk is nearly full"
        return "it needs a snapshot, for which its disk has no room"


@dataclass(slots=True)
class AsideStatus:
    """Lasts as long as the process."""

    cause: Cause | None = None
    """None unless the member has stepped aside now."""
    steps: int = 0
    """How often it has stepped aside."""
    states_discarded: int = 0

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
        """Answer any request to a member that has stepped aside."""
        assert self.cause is not None
        if request.path != "/metrics":
            return await answer_unready(request, f"this member has stepped aside: {self.cause.text}")
        from quorumlog_server.monitoring.metrics import as_text

        return text_response(HTTPStatus.OK, as_text(self.metrics()), METRICS)
