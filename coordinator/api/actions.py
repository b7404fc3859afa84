"""The endpoints with which an operator acts on a workflow (`coordinator.workflows.actions`).

A value is the body of the request, as JSON, so that it appears in no URL and in no log.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable

from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.fields import Fields, parse
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route
from coordinator.api.rules import Rule
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest, NotFound
from coordinator.operators import Operator
from coordinator.scope import Scope
from coordinator.transaction import CallKey
from coordinator.workflows.actions import Actions
from quorumlog._protocol.commands import read_name
from quorumlog._protocol.limits import EVENT_NAME_CHARACTERS_MAX, REASON_CHARACTERS_MAX
from quorumlog._text.files import decoded


class WorkflowActions:
    def __init__(self, coordinator: Coordinator, show: Callable[[str, Scope], Awaitable[Response]]) -> None:
        """`show` returns a transaction after an action on it."""
        self._coordinator = coordinator
        self._show = show

    def routes(self) -> list[Route]:
        """`complete` has no route of its own: it shares `done` with the other transactions."""
        handlers = {"send": self.send, "rerun": self.rerun, "release": self.release, "accept": self.accept}
        return [
            Route("POST", f"/v1/transactions/{{gid}}/{name}", Role.OPERATE, Rule.GID_IN_PATH, handler)
            for name, handler in handlers.items()
        ]

    async def send(self, request: Request) -> Response:
        params = Params(request, ("event", "message", "message_id", "reason", "dry_run"))
        if bool(params.text("event")) == bool(params.text("message")):
            raise BadRequest("name either the event or the message")
        data = _read_value(request)
        if params.text("event"):
            if params.text("message_id"):
                raise BadRequest("an event has no message_id: its name identifies it")
            event = _read_name(params, "event")
            return await self._act(request, params, lambda actions: actions.send_event(event, data))
        name = _read_name(params, "message")
        message_id = _read_name(params, "message_id") if params.text("message_id") else secrets.token_hex(12)
        return await self._act(request, params, lambda actions: actions.send_message(name, data, message_id))

    async def complete(self, request: Request) -> Response:
        params = Params(request, ("step", "reason", "dry_run"))
        named = _read_name(params, "step")
        step, _, op = named.rpartition("/")
        if not step or op not in ("action", "compensate"):
            step, op = named, "action"
        result = _read_value(request)
        if op == "compensate" and result != "null":
            raise BadRequest("a compensation has no result")
        return await self._act(request, params, lambda actions: actions.complete(CallKey(step, op), result))

    async def rerun(self, request: Request) -> Response:
        params = Params(request, ("step", "reason", "dry_run"))
        step = _read_name(params, "step").removesuffix("/action")
        return await self._act(request, params, lambda actions: actions.rerun(step))

    async def release(self, request: Request) -> Response:
        return await self._act(request, Params(request, ("reason", "dry_run")), Actions.release)

    async def accept(self, request: Request) -> Response:
        return await self._act(request, Params(request, ("reason", "dry_run")), Actions.accept)

    async def _act(
        self, request: Request, params: Params, act: Callable[[Actions], Awaitable[list[str]]]
    ) -> Response:
        gid, reason = request.path_params["gid"], params.text("reason")[:REASON_CHARACTERS_MAX]
        operator = Operator(request.caller, reason, params.flag("dry_run"))
        if not (reason or operator.is_dry_run):
            raise BadRequest("give the reason, which is recorded in the timeline")
        transaction = await self._coordinator.get(gid)
        if transaction is None:
            raise NotFound(f"there is no transaction {gid}")
        effects = await act(Actions(self._coordinator.workflows, transaction, operator))
        if operator.is_dry_run:
            return answer({"gid": gid, "effects": effects})
        return await self._show(gid, request.scope)


def _read_name(params: Params, name: str) -> str:
    return read_name(Fields({name: params.text(name)}, ""), name, EVENT_NAME_CHARACTERS_MAX)


def _read_value(request: Request) -> str:
    """Return the JSON in the body as it is written, since parsing it would round long numbers."""
    if not request.body.strip():
        return "null"
    parse(request.body, "the body")
    return decoded(request.body).lstrip("\ufeff").strip()
