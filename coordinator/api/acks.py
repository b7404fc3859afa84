"""Delays responses until the ack policy is met, and adds the verdict to them (`coordinator.acks`).

This applies to every mutating route that is not explicitly exempted here.
"""

import json
from typing import Final

from coordinator.acks import Ack, AckBarrier, Verdict
from coordinator.api.access import Role
from coordinator.api.answers import Ongoing, answer_error
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.errors import AlreadyDecided, CoordinatorError, PolicyUnmet, Unavailable, UndecidedAttempt

JSON_RPC: Final = "/api/json-rpc"

_EXEMPT_PATHS: Final = frozenset(
    (
        "/api/dtmsvr/newGid",  # stores nothing
        *("/v1/workflows/journals", "/v1/workflows/last_restore", "/v1/unknown_ids"),  # likewise
        *(f"/v1/workflows/{name}" for name in ("poll", "await", "leave")),  # hints; see `outcomes`
        JSON_RPC,  # waits at the barrier itself, since it reports errors in the body
    )
)
_WORKER_BATCH: Final = "/v1/workflows/batch"
"""The route on which workers send their commands. A successful response allows a worker to execute steps, so
it is treated like a call to a participant (`Ack.allows_calls`). The response still includes the verdict,
which applies to any workflows that the batch starts."""
_ACK_MET_HEADER_VALUES: Final = {
    Verdict.MET: "yes",
    Verdict.DEGRADED: "no",
    Verdict.UNMET: "no",
    Verdict.UNKNOWN: "unknown",
}


def with_ack_barrier(route: Route, barrier: AckBarrier) -> Route:
    if route.role in (None, Role.READ) or route.path in _EXEMPT_PATHS:
        return route
    handler, is_worker_batch = route.handler, route.path == _WORKER_BATCH

    async def handle(request: Request) -> Response:
        try:
            response = await handler(request)
        except (Ongoing, AlreadyDecided, UndecidedAttempt) as error:  # only these reveal transaction state
            request.failure, response = error, answer_error(error, request)
        ack = await barrier()
        if ack is None:
            return response
        is_refused = isinstance(request.failure, AlreadyDecided)
        if not (is_refused or (ack.allows_calls if is_worker_batch else ack.allows_success)):
            request.failure = await withdraw_and_explain(ack, request)
            response = answer_error(request.failure, request)
        return with_ack(response, ack)

    return route._replace(handler=handle)


async def withdraw_and_explain(ack: Ack, request: Request) -> CoordinatorError:
    """Try to undo the write of a request that did not meet the ack policy, and return the error to report.

    If a prepared transaction stayed in the store, it would time out during the outage, and the client could
    never retry with the same id.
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
        "quorumlog-ack-met": _ACK_MET_HEADER_VALUES[ack.verdict],
        "quorumlog-acked": str(ack.acked),
        "quorumlog-ack-needed": str(ack.needed),
        "quorumlog-ack-state": ack.state,
    }


def with_ack(response: Response, ack: Ack) -> Response:
    """Add the verdict to a response whose body is a JSON object."""
    body = response.body
    if field := describe(ack):
        assert isinstance(body, bytes)
        # Splice the field into the encoded body. The body may be large, and re-encoding it would undo the
        # escapes that DTM's clients need.
        separator = b"" if body == b"{}" else b", "
        body = body[:-1] + separator + json.dumps(field).encode()[1:]
    return Response(body, response.status, response.media_type, {**response.headers, **headers(ack)})
