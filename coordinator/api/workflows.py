"""Endpoints for starting, signalling, cancelling, repairing and counting workflows."""

import secrets
from collections.abc import Awaitable, Callable, Iterator
from hashlib import sha256
from itertools import islice
from typing import Any, Final

from coordinator.api import bodies
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.fields import Fields, parse
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route, Rule
from coordinator.api.views import Json, rfc3339
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest, Conflict, Forbidden, IdTaken
from coordinator.storage import encoding, workflows
from coordinator.storage.digests import DIGEST_CHARACTERS
from coordinator.storage.queries import Query
from coordinator.store_errors import TRANSLATING_ERRORS
from coordinator.transaction import CallKey, Operator, ShownStatus, Transaction
from coordinator.workflows.actions import Actions
from coordinator.workflows.census import Census, FunctionLoad, LiveWorker
from coordinator.workflows.requests import Start, Worker
from coordinator.workflows.responses import Taken
from quorumlog._protocol import fingerprints, holds, starts
from quorumlog._protocol.commands import (
    json_text,
    read_call,
    read_data,
    read_event_name,
    read_message,
    read_name,
    read_parent,
    read_shape,
    read_tags,
)
from quorumlog._protocol.limits import EVENT_NAME_CHARACTERS_MAX, LISTED_MAX, REASON_CHARACTERS_MAX
from quorumlog._protocol.payload_digests import read_digests, read_given
from quorumlog._protocol.trace_context import read_trace
from quorumlog._text.files import decoded

_NO_WORKER: Final = "\n"
"""No worker can have this id, so a start that uses it claims nothing."""
_ACTION_PARAMETERS: Final = ("reason", "dry_run", "if_stage")

_LISTED_STATUSES: Final = {"": None, "running": None} | {
    status.value: status for status in ShownStatus if status.is_final or status is ShownStatus.NEEDS_ATTENTION
}
"""The statuses that a client knows. For it, a workflow that is being rolled back is still running."""

CENSUS_LIMIT: Final = 1_000
CENSUS_LIMIT_MAX: Final = 10_000
"""The default and maximum values of the `limit` parameter."""


class Workflows:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/v1/workflows/start", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.start),
            Route(
                "POST",
                f"/v1/workflows/{starts.WITH_FINGERPRINT}",
                Role.SUBMIT,
                Rule.SERVICE_IN_BODY,
                self.start,
            ),
            Route("POST", "/v1/workflows/message", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.send_message),
            Route("POST", holds.RESTORE_PATH, Role.SUBMIT, Rule.NO_SERVICE, self.last_restore),
            Route("POST", holds.RESEND_START_PATH, Role.SUBMIT, Rule.SERVICE_IN_BODY, self.start),
            Route("POST", holds.RESEND_MESSAGE_PATH, Role.SUBMIT, Rule.SERVICE_IN_BODY, self.send_message),
            Route("POST", "/v1/workflows/send", Role.SUBMIT, Rule.IN_HANDLER, self.send),
            Route("POST", "/v1/workflows/cancel", Role.SUBMIT, Rule.IN_HANDLER, self.cancel),
            Route("POST", "/v1/workflows/list", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.find),
        ]

    async def start(self, request: Request) -> Response:
        """Store a workflow for the workers of its service. This is idempotent."""
        await self._check_known_restore(request)
        body = bodies.read_body(request)
        client, start = (
            Worker(read_name(body, "service"), _NO_WORKER),
            read_start(body, read_name(body, "service")),
        )
        start.transaction.trace = read_trace(request.headers)
        flows, gid = self._coordinator.workflows, start.transaction.gid
        if request.path == holds.RESEND_START_PATH:
            start = start._replace(run=holds.impose_resent(start.run))
            start.transaction.last_error = holds.resent_reason(gid)
        arguments: Any = parse(json_text(body, "arguments"), "arguments")
        if not start.digest:  # a client other than our library, which may format the same JSON differently
            hashed = starts.hash_arguments(*arguments[:2])
            start.transaction.canonical_digest = _digest(client.service, start.run.function, hashed)
        with TRANSLATING_ERRORS:
            result = await flows.start(client, start, request.scope)
        if isinstance(result, Taken) and parse(result.arguments, "arguments") != arguments:
            raise IdTaken(f"there is another transaction with the id {gid}: other arguments")
        return answer({})

    async def send_message(self, request: Request) -> Response:
        await self._check_known_restore(request)
        body = bodies.read_body(request)
        name, data, message_id = read_message(body)
        earlier_id = read_name(body, "earlier_id") if "earlier_id" in body.names else ""
        known_id = await self._coordinator.workflows.send_message(
            *(read_name(body, "service"), bodies.read_gid(body), name, data, message_id),
            is_resent=request.path == holds.RESEND_MESSAGE_PATH,
            earlier_id=earlier_id,
            shape=read_shape(body),
        )
        match = {"has_earlier_id": known_id == earlier_id} if earlier_id else {}
        return answer({"is_new": not known_id} | match)

    async def last_restore(self, request: Request) -> Response:
        restore = await self._coordinator.last_restore()
        fields = {"restored_unix_s": restore.unix_s, "lost_since_unix_s": restore.lost_since_unix_s}
        return answer(fields | {"now_unix_s": self._coordinator.workflows.deps.unix_ms() // 1000})

    async def _check_known_restore(self, request: Request) -> None:
        """Raise Conflict if the request comes from an outbox relay that is unaware of the last restore. The
        relay must first reopen the messages that the restore lost."""
        known = request.parameters().get(holds.RESTORED_PARAMETER) if request.query else None
        if known and known[0] != str((await self._coordinator.last_restore()).unix_s):
            raise Conflict(holds.UNKNOWN_RESTORE)

    async def send(self, request: Request) -> Response:
        body = bodies.read_body(request)
        data, event = read_data(body), read_event_name(body)
        # Do not check `service`. The library puts the sender's service there, and the target workflow may
        # belong to another one.
        gid = await self._own_gid(request, None)
        await self._coordinator.workflows.send(gid, event, data, shape=read_shape(body))
        return answer({})

    async def cancel(self, request: Request) -> Response:
        body = bodies.read_body(request)
        reason = body.text("data")[:REASON_CHARACTERS_MAX]
        if body.flag("prevent_start"):
            service = _bound_service(request) or read_name(body, "service")
            gid = bodies.read_gid(body)
            await self._coordinator.workflows.prevent_start(service, gid, read_parent(body, gid))
        gid = await self._own_gid(request, body.text("service") or None)
        await self._coordinator.roll_back(gid, request.caller, reason, cause="cancelled")
        return answer({})

    async def find(self, request: Request) -> Response:
        """Return a page of a service's workflows. It may be short or empty although it has a cursor."""
        body = bodies.read_body(request)
        if (status := body.text("status")) not in _LISTED_STATUSES:
            raise BadRequest(f"status must be one of {', '.join(filter(None, _LISTED_STATUSES))}")
        query = Query(
            model="workflow",
            service=read_name(body, "service"),
            status=_LISTED_STATUSES[status],
            is_unfinished=status == "running",
            function=body.text("function"),
            tag=body.text("tag"),
            limit=body.number("limit", LISTED_MAX) or Query().limit,
            cursor=body.text("cursor"),
            is_bounded=True,
        )
        page, found = await self._coordinator.find(query), []
        for each in page.transactions:
            tags = each.tags[1:]  # the first is its function
            shown = each.shown_status(needs_attention=bool(self._coordinator.attention(each)))
            shown = ShownStatus.RUNNING if shown is ShownStatus.BEING_ROLLED_BACK else shown
            if (call := workflows.call_of(each)) and status in ("", shown) and query.tag in ("", *tags):
                found.append({"id": each.gid, "function": call.function, "status": shown, "tags": tags})
        return answer({"workflows": found, "cursor": page.next_cursor})

    async def _own_gid(self, request: Request, service: str | None) -> str:
        """Return the request's workflow id, after checking that the workflow belongs to the token's service
        or, for an unbound token, to `service` if given."""
        gid = bodies.read_gid(bodies.read_body(request))
        await self._coordinator.workflows.get_workflow(gid, _bound_service(request) or service)
        return gid


def _bound_service(request: Request) -> str | None:
    """Return the service to which the token is bound, if any. Raises Forbidden if the body names another."""
    service = request.scope.service
    if service and bodies.read_body(request).text("service") not in ("", service):
        raise Forbidden(f"the token is bound to the service {service}")
    return service or None


def read_start(body: Fields, service: str) -> Start:
    run, arguments = read_call(body)
    new = workflows.new(bodies.read_gid(body), service, run.function, arguments)
    new.tags = tuple(dict.fromkeys((*new.tags, *read_tags(body))))  # its function stays first
    new.payload_digest, new.payload_times = read_digests(body, new.gid, [(run.function, arguments)])
    new.canonical_payload_digest = read_given(body, starts.CANONICAL_DIGEST)
    new.canonical_digest = _digest(service, run.function, body.text(starts.CANONICAL_HASH))
    new.fingerprint_hash = fingerprints.read_hash(body)
    return Start(new, run, _digest(service, run.function, body.text("fingerprint")))


def _digest(service: str, function: str, arguments_hash: str) -> str:
    if not arguments_hash:
        return ""
    return sha256(encoding.encode([service, function, arguments_hash])).hexdigest()[:DIGEST_CHARACTERS]


class WorkflowActions:
    """The endpoints for operator actions on a workflow (`coordinator.workflows.actions`).

    Values such as event data are sent as the JSON request body, which keeps them out of URLs and logs.
    """

    def __init__(self, coordinator: Coordinator, show: Callable[[Request], Awaitable[Response]]) -> None:
        """`show` renders the changed transaction as the response to each action."""
        self._coordinator = coordinator
        self._show = show

    def routes(self) -> list[Route]:
        """Return the routes. `complete` has none: `V1` calls it from `done`, which all models share."""
        handlers = {"send": self.send, "rerun": self.rerun, "release": self.release, "accept": self.accept}
        return [
            Route("POST", f"/v1/transactions/{{gid}}/{name}", Role.OPERATE, Rule.GID_IN_PATH, handler)
            for name, handler in handlers.items()
        ]

    async def send(self, request: Request) -> Response:
        params = Params(request, ("event", "message", "message_id", *_ACTION_PARAMETERS))
        if bool(params.text("event")) == bool(params.text("message")):
            raise BadRequest("specify either an event or a message")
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
        params = Params(request, ("step", *_ACTION_PARAMETERS))
        named = _read_name(params, "step")
        step, _, op = named.rpartition("/")
        if not step or op not in ("action", "compensate"):
            step, op = named, "action"
        result = _read_value(request)
        if op == "compensate" and result != "null":
            raise BadRequest("a compensation has no result")
        return await self._act_as(
            request,
            params,
            lambda found, by: self._coordinator.complete(found, CallKey(step, op), result, by),
        )

    async def rerun(self, request: Request) -> Response:
        params = Params(request, ("step", *_ACTION_PARAMETERS))
        step = _read_name(params, "step").removesuffix("/action")
        return await self._act(request, params, lambda actions: actions.rerun(step))

    async def release(self, request: Request) -> Response:
        return await self._act(request, Params(request, _ACTION_PARAMETERS), Actions.release)

    async def accept(self, request: Request) -> Response:
        return await self._act(request, Params(request, _ACTION_PARAMETERS), Actions.accept)

    async def _act(
        self, request: Request, params: Params, act: Callable[[Actions], Awaitable[list[str]]]
    ) -> Response:
        flows = self._coordinator.workflows
        return await self._act_as(request, params, lambda found, by: act(Actions(flows, found, by)))

    async def _act_as(
        self, request: Request, params: Params, act: Callable[[Transaction, Operator], Awaitable[list[str]]]
    ) -> Response:
        gid, reason = request.path_params["gid"], params.text("reason")[:REASON_CHARACTERS_MAX]
        operator = Operator(request.caller, reason, params.flag("dry_run"), params.text("if_stage"))
        if not (reason or operator.is_dry_run):
            raise BadRequest("a reason is required: it is recorded in the timeline")
        effects = await act(await self._coordinator.existing(gid), operator)
        if operator.is_dry_run:
            return answer({"gid": gid, "effects": effects})
        return await self._show(request)


def _read_name(params: Params, name: str) -> str:
    return read_name(Fields({name: params.text(name)}, ""), name, EVENT_NAME_CHARACTERS_MAX)


def _read_value(request: Request) -> str:
    """Return the body's JSON text verbatim, since parsing it would round long numbers."""
    if not request.body.strip():
        return "null"
    parse(request.body, "the body")
    return decoded(request.body).lstrip("\ufeff").strip()


class CensusRoutes:
    """Lists live workers and workflow functions from this node's memory, so it works without a quorum."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/v1/workers", Role.READ, Rule.IN_HANDLER, self.workers),
            Route("GET", "/v1/functions", Role.READ, Rule.IN_HANDLER, self.functions),
        ]

    async def workers(self, request: Request) -> Response:
        params = Params(request, ("service", "function", "limit"))
        function, now_ms = params.text("function"), self._coordinator.workflows.deps.unix_ms()
        found = (
            worker_view(worker, now_ms)
            for census in self._services(request, params)
            for worker in census.workers()
            if not function or worker.functions is None or function in worker.functions
        )
        return _listing("workers", found, params)

    async def functions(self, request: Request) -> Response:
        params = Params(request, ("service", "unserved", "limit"))
        only_unserved = params.flag("unserved")
        found = (
            function_view(load)
            for census in self._services(request, params)
            for load in census.functions()
            if load.is_unserved or not only_unserved
        )
        return _listing("functions", found, params)

    def _services(self, request: Request, params: Params) -> Iterator[Census]:
        return self._coordinator.workflows.census(request.scope, params.text("service"))


def _listing(name: str, found: Iterator[Json], params: Params) -> Response:
    listed = [*islice(found, params.limit(CENSUS_LIMIT, CENSUS_LIMIT_MAX))]
    return answer({name: listed, "more": next(found, None) is not None})


def worker_view(worker: LiveWorker, now_unix_ms: int) -> Json:
    return {
        "service": worker.service,
        "id": worker.id,
        "host": worker.host,
        "functions": worker.functions,
        "running": worker.running,
        "last_heartbeat": rfc3339(now_unix_ms - round(worker.silent_s * 1000)),
    }


def function_view(load: FunctionLoad) -> Json:
    return {
        "service": load.service,
        "function": load.function,
        "workers": load.workers,
        "unserved": load.is_unserved,
        **{state.value: number for state, number in load.workflows.items()},
        "schedules": load.schedules,
        "at_once": load.at_once,
        "per_minute": load.per_minute,
    }
