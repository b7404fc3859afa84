"""The endpoints for workers, the processes that run workflows (`packages/client/quorumlog/workflows/`)."""

from __future__ import annotations

import json
from typing import Final

from coordinator.api import bodies
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.dtm import REASON_CHARACTERS_MAX
from coordinator.api.fields import Fields, parse
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.api.views import Json
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest
from coordinator.storage import workflows
from coordinator.storage.workflows import Outcome, Run, Step
from coordinator.transaction import CallKey, CallStatus, Status
from coordinator.workflows import Busy, Claim, Ended

NAME_CHARACTERS_MAX: Final = 64
PATIENCE_MS_MAX: Final = 3_600_000
TIME_MAX: Final = 10**14
WAITS_MAX: Final = 10_000
LIMIT_MAX: Final = 1_000
"""The largest concurrency or rate limit of a function. Each start writes the list of workflows that count."""
LONG_POLL_S: Final = 1.0
"""How long a worker's heartbeat is held open to wait for changes. After that, the next heartbeat is due."""
_ENDS: Final = {"succeed": Status.SUCCEED, "failed": Status.FAILED, "aborting": Status.ABORTING}


class Workflows:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._workflows = coordinator.workflows

    def routes(self) -> list[Route]:
        handlers = {
            "begin": self.begin,
            "claim": self.claim,
            "step": self.step,
            "end": self.end,
            "report": self.report,
            "send": self.send,
            "event": self.event,
            "cancel": self.cancel,
            "renew": self.renew,
            "leave": self.leave,
        }
        return [
            Route("POST", f"/v1/workflows/{name}", Role.SUBMIT, handler) for name, handler in handlers.items()
        ]

    async def begin(self, request: Request) -> Response:
        body = bodies.read_body(request)
        service, function = read_name(body, "service"), read_name(body, "function")
        parse(body.text("arguments"), "arguments")
        transaction = workflows.new(bodies.read_gid(body), service, function, body.text("arguments"))
        at_once, per_minute = read_limits(body)
        limits = None
        if at_once or per_minute:
            limits = Run("", 0, queue=function, at_once=at_once, per_minute=per_minute)
        return _found(await self._workflows.begin(transaction, service, read_name(body, "process"), limits))

    async def claim(self, request: Request) -> Response:
        body = bodies.read_body(request)
        gid, service, process = bodies.read_gid(body), read_name(body, "service"), read_name(body, "process")
        return _found(await self._workflows.claim(gid, service, process))

    async def step(self, request: Request) -> Response:
        body = bodies.read_body(request)
        status = body.text("status")
        if status not in ("succeed", "failed"):
            raise BadRequest("status must be succeed or failed")
        outcome = Outcome(
            kind=read_name(body, "kind"),
            name=body.text("name")[: bodies.URL_CHARACTERS_MAX],
            status=CallStatus(status),
            data=body.text("data"),
            began_unix_ms=body.number("began", TIME_MAX),
            ended_unix_ms=body.number("ended", TIME_MAX),
            process=read_name(body, "process"),
            attempts=body.number("attempts", TIME_MAX),
            start=body.number("start", TIME_MAX),
            is_unsure=body.flag("unsure"),
            undo=body.text("undo")[: bodies.URL_CHARACTERS_MAX],
        )
        key = CallKey(read_name(body, "branch"), read_name(body, "op"))
        return answer({"revision": await self._workflows.store(*_claim(body), key, outcome)})

    async def end(self, request: Request) -> Response:
        body = bodies.read_body(request)
        status, text = body.text("status"), body.text("data")
        if status not in _ENDS:
            raise BadRequest(f"status must be one of {', '.join(_ENDS)}")
        if status != "succeed":
            text = text[:REASON_CHARACTERS_MAX]
        await self._workflows.end(*_claim(body), _ENDS[status], text)
        return answer({})

    async def report(self, request: Request) -> Response:
        body = bodies.read_body(request)
        trouble = body.text("trouble")[:REASON_CHARACTERS_MAX]
        stop = body.text("stop")
        if stop not in ("", "here", "everywhere"):
            raise BadRequest("stop must be here or everywhere")
        await self._workflows.report(*_claim(body), trouble, stop)
        return answer({})

    async def send(self, request: Request) -> Response:
        body = bodies.read_body(request)
        data = body.text("data") or "null"
        parse(data, "data")
        await self._workflows.send(bodies.read_gid(body), read_name(body, "event"), data)
        return answer({})

    async def event(self, request: Request) -> Response:
        body = bodies.read_body(request)
        gid, service, event = bodies.read_gid(body), read_name(body, "service"), read_name(body, "event")
        return answer({"data": await self._workflows.event(gid, service, event)})

    async def cancel(self, request: Request) -> Response:
        body = bodies.read_body(request)
        gid, reason = bodies.read_gid(body), body.text("data")[:REASON_CHARACTERS_MAX]
        await self._coordinator.roll_back(gid, request.caller, reason, cause="cancelled")
        return answer({})

    async def renew(self, request: Request) -> Response:
        body = bodies.read_body(request)
        patience_ms = body.number("patience_ms", PATIENCE_MS_MAX)
        waits = body.texts("waits")
        own = waits[max(0, len(waits) - body.number("own", WAITS_MAX)) :]
        del waits[WAITS_MAX:]
        service, process = read_name(body, "service"), read_name(body, "process")
        wait_s = LONG_POLL_S if body.flag("wait") else 0.0
        news = await self._workflows.renew(service, process, patience_ms, waits, wait_s, own)
        return answer(news._asdict())

    async def leave(self, request: Request) -> Response:
        body = bodies.read_body(request)
        await self._workflows.leave(read_name(body, "service"), read_name(body, "process"))
        return answer({})


def read_name(body: Fields, field: str) -> str:
    name = body.text(field)
    if not 0 < len(name) <= NAME_CHARACTERS_MAX or not name.isprintable():
        raise BadRequest(f"{field} must have 1 to {NAME_CHARACTERS_MAX} printable characters")
    return name


def read_limits(body: Fields) -> tuple[int, int]:
    """Return a function's concurrency limit, and its rate limit in starts per minute; 0 means unlimited."""
    return body.number("at_once", LIMIT_MAX), body.number("per_minute", LIMIT_MAX)


def _claim(body: Fields) -> tuple[str, str, int]:
    return bodies.read_gid(body), read_name(body, "service"), body.number("claim", 2**63)


def _found(found: Claim | Ended | Busy) -> Response:
    """Return the response to a worker that wants to run a workflow."""
    if isinstance(found, Busy):
        return answer({"status": "busy", "trouble": found.trouble})
    transaction = found.transaction
    common: Json = {"status": transaction.status.value, "rollback_reason": transaction.rollback_reason}
    if isinstance(found, Ended):
        return answer({**common, "result": found.result, "stopped": transaction.is_stopped})
    known = json.loads(transaction.custom_data)
    return answer(
        {
            **common,
            "claim": found.revision,
            "start": found.start,
            "due": found.due,
            "function": known["name"],
            "arguments": known["arguments"],
            "steps": [*map(_step, found.steps)],
        }
    )


def _step(step: Step) -> Json:
    key, outcome, revision = step
    return {
        "branch": key.branch_id,
        "op": key.op,
        "kind": outcome.kind,
        "name": outcome.name,
        "status": outcome.status.value,
        "data": outcome.data,
        "unsure": outcome.is_unsure,
        "revision": revision,
    }
