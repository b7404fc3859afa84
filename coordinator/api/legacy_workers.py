"""The protocol of workers with the library of release 0.3.0: one request for each write."""

from __future__ import annotations

from typing import Final

from coordinator.api import bodies
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.fields import Fields
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.api.rules import Rule
from coordinator.api.views import Json
from coordinator.api.workflows import PATIENCE_MS_MAX, describe_step, read_start
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest
from coordinator.storage import workflows
from coordinator.storage.workflows import Outcome
from coordinator.transaction import CallKey, CallStatus
from coordinator.workflows import Busy, Claimed, Ended, Worker
from coordinator.workflows.legacy.requests import Claim, LegacyRequests
from quorumlog._protocol.commands import read_end, read_event_name, read_halt, read_name
from quorumlog._protocol.limits import REASON_CHARACTERS_MAX, TIME_MAX

WAITS_MAX: Final = 10_000
LONG_POLL_S: Final = 1.0
"""How long a worker's heartbeat is held open to wait for changes. After that, the next heartbeat is due."""


class LegacyWorkers:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    @property
    def _requests(self) -> LegacyRequests:
        return LegacyRequests(self._coordinator.workflows)

    def routes(self) -> list[Route]:
        handlers = {
            "begin": self.begin,
            "claim": self.claim,
            "step": self.step,
            "end": self.end,
            "report": self.report,
            "event": self.event,
            "renew": self.renew,
        }
        return [
            Route("POST", f"/v1/workflows/{name}", Role.SUBMIT, Rule.SERVICE_IN_BODY, each)
            for name, each in handlers.items()
        ]

    async def begin(self, request: Request) -> Response:
        body = bodies.read_body(request)
        worker = _worker(body)
        return await self._found(await self._requests.start(worker, read_start(body, worker.service)))

    async def claim(self, request: Request) -> Response:
        body = bodies.read_body(request)
        return await self._found(await self._requests.claim(_worker(body), bodies.read_gid(body)))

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
        return answer({"revision": await self._requests.store(_claim(body), key, outcome)})

    async def end(self, request: Request) -> Response:
        body = bodies.read_body(request)
        status, text = read_end(body)
        await self._requests.report(_claim(body), status=status, text=text)
        return answer({})

    async def report(self, request: Request) -> Response:
        body = bodies.read_body(request)
        attention = body.text("trouble")[:REASON_CHARACTERS_MAX]
        await self._requests.report(_claim(body), attention=attention, halt=read_halt(body, "stop"))
        return answer({})

    async def event(self, request: Request) -> Response:
        body = bodies.read_body(request)
        gid, service = bodies.read_gid(body), read_name(body, "service")
        return answer({"data": await self._requests.event(gid, service, read_event_name(body))})

    async def renew(self, request: Request) -> Response:
        body = bodies.read_body(request)
        worker, heartbeats = _worker(body), self._coordinator.workflows.heartbeats
        waits = body.texts("waits")
        own = waits[max(0, len(waits) - body.number("own", WAITS_MAX)) :]
        del waits[WAITS_MAX:]
        await heartbeats.renew(worker.service, worker.id, body.number("patience_ms", PATIENCE_MS_MAX))
        news = await heartbeats.wait_for(
            worker.service,
            lambda known: self._requests.news(known, worker.id, waits, own),
            LONG_POLL_S if body.flag("wait") else 0.0,
        )
        return answer(news._asdict())

    async def _found(self, found: Claimed | Ended | Busy) -> Response:
        """Return the response to a worker that wants to run a workflow."""
        if isinstance(found, Busy):
            return answer({"status": "busy", "trouble": found.trouble})
        transaction = found.transaction
        common: Json = {"status": transaction.status.value, "rollback_reason": transaction.rollback_reason}
        if isinstance(found, Ended):
            return answer({**common, "result": found.result, "stopped": transaction.is_stopped})
        call = workflows.call_of(transaction)
        assert call is not None
        steps = await workflows.steps(self._coordinator.workflows.tools.kv, transaction.gid)
        return answer(
            {
                **common,
                "claim": found.revision,
                "start": found.run.starts,
                "due": found.run.due,
                "function": call.function,
                "arguments": call.arguments,
                "steps": [*map(describe_step, steps)],
            }
        )


def _worker(body: Fields) -> Worker:
    return Worker(read_name(body, "service"), read_name(body, "process"))


def _claim(body: Fields) -> Claim:
    return Claim(bodies.read_gid(body), read_name(body, "service"), body.number("claim", 2**63))
