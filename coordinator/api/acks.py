"""Delays responses until the ack policy is met, and adds the verdict to them (`coordinator.acks`).

This applies to every mutating route that is not explicitly exempted here.
"""

from __future__ import annotations

import json
from typing import Final

from coordinator.acks import Ack, AckBarrier, Verdict
from coordinator.api.access import Role
from coordinator.api.answers import Ongoing, answer_error
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.errors import AlreadyDecided, CoordinatorError, PolicyUnmet, Unavailable, UndecidedAttempt

JSON_RPC: Final = "/api/json-rpc"

_WITHOUT_BARRIER: Final = frozenset(
    (
        "/api/dtmsvr/newGid",  # stores nothing
        *("/v1/workflows/journals", "/v1/workflows/last_restore"),  # likewise
        *(f"/v1/workflows/{name}" for name in ("poll", "await", "leave")),  # these return only hints
        JSON_RPC,  # reports errors in the body, and passes the barrier itself
    )
)
_WORKER_BATCH: Final = "/v1/workflows/batch"
"""The workers' route. Its response lets a worker execute steps, so it fails only if the ack policy also
blocks calls to participants. The response carries the verdict for the workflows that the batch starts."""
_MET: Final = {Verdict.MET: "yes", Verdict.DEGRADED: "no", Verdict.UNMET: "no", Verdict.UNKNOWN: "unknown"}


def behind_barrier(route: Route, barrier: AckBarrier) -> Route:
    """Make a mutating route's responses wait for the ack policy."""
    if route.role in (None, Role.READ) or route.path in _WITHOUT_BARRIER:
        return route
    handler, is_of_workers = route.handler, route.path == _WORKER_BATCH

    async def handle(request: Request) -> Response:
        try:
            response = await handler(request)
        except (Ongoing, AlreadyDecided, UndecidedAttempt) as error:  # only these reveal transaction state
            request.failure, response = error, answer_error(error, request)
        ack = await barrier()
        if ack is None:
            return response
        is_refused = isinstance(request.failure, AlreadyDecided)
        if not (is_refused or (ack.allows_calls if is_of_workers else ack.allows_success)):
            request.failure = await unmet(ack, request)
            response = answer_error(request.failure, request)
        return with_ack(response, ack)

    return route._replace(handler=handle)


async def unmet(ack: Ack, request: Request) -> CoordinatorError:
    """Return the error for an under-replicated request, after withdrawing the request if possible.

    A prepare left in place would time out during the outage, and its id could never be reused.
    """
    can_write = ack.verdict is Verdict.UNMET and not ack.is_before_apply
    if can_write and request.withdraw and await request.withdraw():
        return Unavailable(f"not stored, ack policy unmet ({ack.detail}). Retry later", "no")
    return PolicyUnmet(f"stored, ack policy {ack.verdict} ({ack.detail}). Repeat the request to check again")


def describe(ack: Ack | None) -> dict[str, object]:
    """Return the response field that reports an unmet policy; empty if the policy was met."""
    if ack is None or ack.verdict is Verdict.MET:
        return {}
    return {"ack": {"verdict": ack.verdict, "detail": ack.detail}}


def headers(ack: Ack) -> dict[str, str]:
    """Return the ack headers, which match the trailers of a write to the store."""
    return {
        "quorumlog-ack-met": _MET[ack.verdict],
        "quorumlog-acked": str(ack.acked),
        "quorumlog-ack-needed": str(ack.needed),
        "quorumlog-ack-state": ack.state,
    }


def with_ack(response: Response, ack: Ack) -> Response:
    """Add the verdict to a response whose body is a JSON object."""
    body = response.body
    if field := describe(ack):
        assert isinstance(body, bytes)
        # The body may be large, and encoding it again would undo the escapes that DTM's clients need.
        separator = b"" if body == b"{}" else b", "
        body = body[:-1] + separator + json.dumps(field).encode()[1:]
    return Response(body, response.status, response.media_type, {**response.headers, **headers(ack)})
