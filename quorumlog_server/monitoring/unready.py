"""Responds to probes while a member starts, shuts down, or has *stepped aside* (member/out_of_space.py).

The client ports of a member that has stopped serving speak only HTTP/1.1, so gRPC clients see it as down and
send it nothing. That matters because etcd's clients would not retry a rejected write. Probes, monitors and
`quorumlog doctor` can still read the reason.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from ngrpc.http_server.messages import JSON, Request, Response, text_response
from quorumlog_server.monitoring import METRICS

if TYPE_CHECKING:
    from prometheus_client.core import Metric

UNREADY_REASON: Final = "this member is starting or stopping"

ASIDE_METRIC: Final = "quorumlog_stepped_aside"
STEPS_METRIC: Final = "quorumlog_steps_aside"


async def answer_unready(request: Request, reason: str = UNREADY_REASON) -> Response:
    """Report that the member is alive but not serving, because of `reason`.

    Startup may take minutes if the member replays a long log, migrates an old state, or fetches a lost state
    from another member. A supervisor that restarted it meanwhile would make it start over.
    """
    if request.path == "/livez" or request.path.startswith("/livez/"):
        return text_response(HTTPStatus.OK, "ok\n")
    if request.path != "/health":
        return text_response(HTTPStatus.SERVICE_UNAVAILABLE, f"{reason}\n")
    if request.parameters().get("serializable", ("",))[0] == "true":
        return text_response(HTTPStatus.OK, health_json("true", ""), JSON)
    return text_response(HTTPStatus.SERVICE_UNAVAILABLE, health_json("false", reason), JSON)


def health_json(health: str, reason: str) -> str:
    return json.dumps({"health": health, "reason": reason}, separators=(",", ":"))


class Cause(Enum):
    """The reason that a member stops serving. The values are metric labels."""

    FULL_DISK = "full_disk"
    NO_ROOM_FOR_SNAPSHOT = "no_room_for_snapshot"
    UNUSABLE_DIRECTORY = "unusable_directory"

    @property
    def text(self) -> str:
        return {
            Cause.FULL_DISK: "its disk is nearly full",
            Cause.NO_ROOM_FOR_SNAPSHOT: "its disk has no room for the snapshot that it needs",
            Cause.UNUSABLE_DIRECTORY: "it cannot use its data directory, and waits to rejoin",
        }[self]


@dataclass(slots=True)
class UnreadyStatus:
    """A process-wide record of why and how often a member has stopped serving."""

    cause: Cause | None = None
    """None while the member serves."""
    reason: str = ""
    """The message reported to probes."""
    steps: int = 0
    """The number of times that the member has stopped serving."""
    states_discarded: int = 0
    is_state_discarded: bool = False
    """Whether the state was discarded to free space, and no snapshot has replaced it yet. It must not be
    rebuilt from the log, which would fill the disk again."""

    @contextmanager
    def while_down(self, cause: Cause) -> Iterator[None]:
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
        from raft.metrics import counter, gauges  # imported late: it takes 2 MB

        by_cause = {(cause.value,): cause is self.cause for cause in Cause}
        return [
            gauges(ASIDE_METRIC, "Whether this member has stepped aside.", ["cause"], by_cause),
            counter(STEPS_METRIC, "Times that this member has stepped aside.", self.steps),
            counter(
                "quorumlog_states_discarded",
                "Times that this member has discarded its state to make room for a snapshot.",
                self.states_discarded,
            ),
        ]

    async def answer(self, request: Request) -> Response:
        if request.path != "/metrics":
            return await answer_unready(request, self.reason)
        from quorumlog_server.monitoring.metrics import as_text

        return text_response(HTTPStatus.OK, as_text(self.metrics()), METRICS)
