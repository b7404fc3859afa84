"""The endpoints with which any program starts a workflow, sends it an event or a message, or cancels it.

Also reads the fields that the protocols of workers have in common (`workers.py`, `legacy_workers.py`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final, Literal

from coordinator.api import bodies
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.dtm import REASON_CHARACTERS_MAX
from coordinator.api.fields import Fields, parse
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.api.rules import Rule
from coordinator.api.views import Json
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest, Forbidden, IdTaken
from coordinator.scope import SERVICE_CHARACTERS_MAX
from coordinator.storage import encoding, workflows
from coordinator.storage.digests import DIGEST_CHARACTERS
from coordinator.storage.workflows import Run, Step
from coordinator.store_errors import TRANSLATING_ERRORS
from coordinator.transaction import Status
from coordinator.workflows import Start, Taken, Worker
from quorumlog.trace_context import read_trace

NAME_CHARACTERS_MAX: Final = SERVICE_CHARACTERS_MAX
"""The same limit holds for the names of workers, functions and schedules."""
EVENT_NAME_CHARACTERS_MAX: Final = 256
PATIENCE_MS_MAX: Final = 3_600_000
TIME_MAX: Final = 10**14
LIMIT_MAX: Final = 1_000
"""The largest concurrency or rate limit of a function. Each start writes the list of workflows that count."""
_NO_WORKER: Final = "\n"
"""No worker can have this id, so a start with it claims nothing."""
_ENDS: Final = {"succeed": Status.SUCCEED, "failed": Status.FAILED, "aborting": Status.ABORTING}


class Workflows:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/v1/workflows/start", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.start),
            Route("POST", "/v1/workflows/message", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.send_message),
            Route("POST", "/v1/workflows/send", Role.SUBMIT, Rule.IN_HANDLER, self.send),
            Route("POST", "/v1/workflows/cancel", Role.SUBMIT, Rule.IN_HANDLER, self.cancel),
        ]

    async def start(self, request: Request) -> Response:
        """Store a workflow for the workers of its service. This is idempotent."""
        body = bodies.read_body(request)
        client, start = (
            Worker(read_name(body, "service"), _NO_WORKER),
            read_start(body, read_name(body, "service")),
        )
        start.transaction.trace = read_trace(request.headers)
        flows, gid = self._coordinator.workflows, start.transaction.gid
        match parse(_json_text(body, "arguments"), "arguments"):
            case [list(), dict()] as arguments:
                with TRANSLATING_ERRORS:
                    found = await flows.start(client, start, request.scope)
            case _:
                raise BadRequest('arguments must be JSON like [[1, 2], {"name": 3}]: positional and named')
        if isinstance(found, Taken) and parse(found.arguments, "arguments") != arguments:
            raise IdTaken(f"there is another transaction with the id {gid}: other arguments")
        return answer({})

    async def send_message(self, request: Request) -> Response:
        body = bodies.read_body(request)
        name = read_name(body, "name", EVENT_NAME_CHARACTERS_MAX)
        message_id = read_name(body, "message_id", EVENT_NAME_CHARACTERS_MAX)
        await self._coordinator.workflows.send_message(
            read_name(body, "service"), bodies.read_gid(body), name, _read_data(body), message_id
        )
        return answer({})

    async def send(self, request: Request) -> Response:
        body = bodies.read_body(request)
        data, event = _read_data(body), read_event_name(body)
        # The library names its own service here, and has always been able to send to another one.
        await self._coordinator.workflows.send(await self._own_gid(request, None), event, data)
        return answer({})

    async def cancel(self, request: Request) -> Response:
        body = bodies.read_body(request)
        reason = body.text("data")[:REASON_CHARACTERS_MAX]
        gid = await self._own_gid(request, body.text("service") or None)
        await self._coordinator.roll_back(gid, request.caller, reason, cause="cancelled")
        return answer({})

    async def _own_gid(self, request: Request, service: str | None) -> str:
        """Return the id in a request, once it is known to be a workflow that the sender may reach: one of
        the service to which its token is bound, or else of `service`, if that is given."""
        body = bodies.read_body(request)
        gid, own = bodies.read_gid(body), request.scope.service
        if own and body.text("service") not in ("", own):
            raise Forbidden(f"the token is bound to the service {own}")
        await self._coordinator.workflows.of_service(gid, own or service)
        return gid


def _json_text(body: Fields, field: str) -> str:
    """`parse` ignores a byte order mark, but a worker would not."""
    return body.text(field).lstrip("\ufeff")


def _read_data(body: Fields) -> str:
    data = _json_text(body, "data") or "null"
    parse(data, "data")
    return data


def read_name(body: Fields, field: str, characters_max: int = NAME_CHARACTERS_MAX) -> str:
    name = body.text(field)
    if not 0 < len(name) <= characters_max or not name.isprintable():
        raise BadRequest(f"{field} must have 1 to {characters_max} printable characters")
    return name


def read_event_name(body: Fields) -> str:
    return read_name(body, "event", EVENT_NAME_CHARACTERS_MAX)


def read_limits(body: Fields) -> tuple[int, int]:
    """Return a function's concurrency limit, and its rate limit in starts per minute; 0 means unlimited."""
    return body.number("at_once", LIMIT_MAX), body.number("per_minute", LIMIT_MAX)


def read_start(body: Fields, service: str) -> Start:
    function, arguments = read_name(body, "function"), _json_text(body, "arguments")
    parse(arguments, "arguments")
    at_once, per_minute = read_limits(body)
    run = Run(
        "",
        0,
        queue=function if at_once or per_minute else "",
        at_once=at_once,
        per_minute=per_minute,
        function=function,
    )
    digest = ""
    if fingerprint := body.text("fingerprint"):
        digest = sha256(encoding.encode([service, function, fingerprint])).hexdigest()[:DIGEST_CHARACTERS]
    return Start(workflows.new(bodies.read_gid(body), service, function, arguments), run, digest)


def read_end(body: Fields) -> tuple[Status, str]:
    """Return a workflow's new status, with its result or the reason for its rollback."""
    status, text = _ENDS.get(body.text("status")), body.text("data")
    if status is None:
        raise BadRequest(f"status must be one of {', '.join(_ENDS)}")
    return status, text if status is Status.SUCCEED else text[:REASON_CHARACTERS_MAX]


def read_halt(body: Fields, field: str) -> Literal["", "here", "everywhere"]:
    match body.text(field):
        case "" | "here" | "everywhere" as halt:
            return halt
    raise BadRequest(f"{field} must be here or everywhere")


def describe_step(step: Step) -> Json:
    """Return an outcome that a workflow stored without a journal."""
    key, outcome, revision = step
    return {
        "branch": key.branch_id,
        "op": key.op,
        "kind": outcome.kind,
        "name": outcome.name,
        "status": outcome.status.value,
        "data": outcome.data,
        "unsure": outcome.is_unsure,
        "undo": outcome.undo,
        "began": outcome.began_unix_ms,
        "ended": outcome.ended_unix_ms,
        "revision": revision,
    }
