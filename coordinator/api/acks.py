"""Holds responses back until the ack policy is met, and reports it in them (`coordinator.acks`).

This applies to every route that can change something, also to a new one, unless it is listed here.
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
        *(f"/v1/workflows/{name}" for name in ("poll", "await", "leave")),  # these only bring hints
        JSON_RPC,  # has its errors in the body, and passes the barrier itself
    )
)
_WORKER_BATCH: Final = "/v1/workflows/batch"
"""The route of workers. A response lets the worker execute steps, so it fails only if the ack policy blocks
calls to participants too. The response to a batch carries the verdict on the workflows that it starts."""
_MET: Final = {Verdict.MET: "yes", Verdict.DEGRADED: "no", Verdict.UNMET: "no", Verdict.UNKNOWN: "unknown"}


def behind_barrier(route: Route, barrier: AckBarrier) -> Route:
    """Return a route whose responses wait for the ack policy, if it can change something."""
    if route.role in (None, Role.READ) or route.path in _WITHOUT_BARRIER:
        return route
    handler, is_of_workers = route.handler, route.path == _WORKER_BATCH

    async def handle(request: Request) -> Response:
        try:
            response = await handler(request)
        except (Ongoing, AlreadyDecided, UndecidedAttempt) as error:  # only these tell a transaction's state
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
    """Return the error for a request that is stored on too few members, after withdrawing it if possible.

    A prepare that stayed would time out during the outage, and its id could never be used again.
    """
    can_write = ack.verdict is Verdict.UNMET and not ack.is_before_apply
    if can_write and request.withdraw and await request.withdraw():
        return Unavailable(f"not stored, ack policy unmet ({ack.detail}). Retry later", "no")
    return PolicyUnmet(f"stored, ack policy {ack.verdict} ({ack.detail}). Repeat the request to check again")


def describe(ack: Ack | None) -> dict[str, object]:
    """Return the field of a response which says that the policy was not met; nothing if it was."""
    if ack is None or ack.verdict is Verdict.MET:
        return {}
    return {"ack": {"verdict": ack.verdict, "detail": ack.detail}}


def headers(ack: Ack) -> dict[str, str]:
    """Return the same names and values as the trailers of a write to the store have."""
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
