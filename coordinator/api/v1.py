"""The coordinator's own HTTP API, which covers everything that DTM's API does not."""

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Final

from coordinator.api import offers, views
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.bodies import CheckUrl, read_body
from coordinator.api.messages import Handler, Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route, Rule
from coordinator.api.searches import FILTERS, accepts_short_pages, find_all, read_query
from coordinator.api.views import ServiceView
from coordinator.api.workflows import WorkflowActions
from coordinator.cluster import Observer
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest, NotFound, Unavailable, Unreadable
from coordinator.operations.repairs import REPAIRS
from coordinator.participants.protocol import check_query
from coordinator.scope import Scope
from coordinator.storage import workflows
from coordinator.storage.queries import Query
from coordinator.transaction import CallKey, Operator, Transaction
from coordinator.workflows.history import open_steps, with_steps
from coordinator.workflows.inspection import for_operators, hides_payloads, inspect, without_values
from quorumlog._protocol.limits import REASON_CHARACTERS_MAX
from quorumlog._protocol.missing_records import ANSWERS, Question

PAGE_MAX: Final = 1_000
EXPORT_MAX: Final = 10**9
"""In effect, no limit."""
YIELD_ABOVE_BRANCHES: Final = 20
"""Explaining a transaction takes time per branch, so a listing yields to the event loop after a transaction
with more branches than this."""
YIELD_EVERY: Final = 50
"""It also yields after this many others, so that listing an outage does not stall the node."""
ITEM_PATH: Final = "/v1/transactions/{gid}"

PURGE_FILTERS: Final = ("tag", "status", "type", "service", "function", "since", "until")
PURGE_PAGE_MAX: Final = 200
"""Bounded because a whole page of transactions is held in memory, with payloads."""


class V1:
    """The /v1 endpoints that search, inspect and repair transactions, and report the coordinator's status."""

    def __init__(self, coordinator: Coordinator, check_url: CheckUrl, version: str) -> None:
        self._coordinator = coordinator
        self._check_url = check_url
        self._version = version
        self._actions = WorkflowActions(coordinator, self._show_after_action)

    def routes(self) -> list[Route]:
        read, operate = Role.READ, Role.OPERATE
        return [
            Route("GET", "/v1/transactions", read, Rule.IN_HANDLER, self.find),
            Route("GET", ITEM_PATH, read, Rule.GID_IN_PATH, self.show),
            Route("POST", f"{ITEM_PATH}/retry", operate, Rule.GID_IN_PATH, self.retry),
            Route("POST", f"{ITEM_PATH}/rollback", operate, Rule.GID_IN_PATH, self.roll_back),
            Route("POST", f"{ITEM_PATH}/stop", operate, Rule.GID_IN_PATH, self.stop),
            *(
                Route("POST", f"{ITEM_PATH}/{how}", operate, Rule.GID_IN_PATH, self._repair_handler(how))
                for how in REPAIRS
            ),
            Route("POST", f"{ITEM_PATH}/answer", operate, Rule.GID_IN_PATH, self.answer_question),
            *self._actions.routes(),
            Route("POST", "/v1/purge", operate, Rule.IN_HANDLER, self.purge),
            Route("POST", "/v1/unknown_ids", read, Rule.WHOLE_CLUSTER, self.unknown_ids),
            Route("GET", "/v1/export", read, Rule.IN_HANDLER, self.export),
            Route("GET", "/v1/status", read, Rule.IN_HANDLER, self.status),
            Route("GET", "/v1/ready", None, Rule.NO_SERVICE, self.ready),
            Route("POST", "/v1/resume", operate, Rule.WHOLE_CLUSTER, self.resume),
        ]

    async def find(self, request: Request) -> Response:
        query = read_query(Params(request, FILTERS), request.scope, limit=100, limit_max=PAGE_MAX)
        page = await self._coordinator.find(replace(query, is_bounded=accepts_short_pages(request)))
        context = self._context(request.scope)
        flows = self._coordinator.workflows
        summaries = []
        for transaction in page.transactions:
            summaries.append(views.summary(await for_operators(flows, transaction), context))
            if len(transaction.branches) > YIELD_ABOVE_BRANCHES or len(summaries) % YIELD_EVERY == 0:
                await asyncio.sleep(0)
        short = {"is_short": True} if page.is_short else {}
        return answer({"transactions": summaries, "next_cursor": page.next_cursor, **short})

    async def show(self, request: Request) -> Response:
        with_payloads = Params(request, ("payloads",)).flag("payloads")
        gid = request.path_params["gid"]
        transaction = await self._coordinator.existing(gid)
        details = await self._render_details(transaction, request.scope, with_payloads=with_payloads)
        if transaction.model != "workflow":  # whose values are in its history
            is_hidden = await hides_payloads(self._coordinator.workflows, transaction.service)
            details |= views.shown_payloads(transaction, is_hidden=is_hidden)
        return answer(details)

    async def retry(self, request: Request) -> Response:
        gid, (reason, stage) = request.path_params["gid"], _reason_and_stage(request)
        was_stuck = await self._coordinator.retry(gid, request.caller, reason, if_stage=stage)
        details = await self._details_after_action(gid, request.scope)
        return answer(details | {"is_retried": was_stuck or views.has_failing_step(details)})

    async def roll_back(self, request: Request) -> Response:
        gid, (reason, stage) = request.path_params["gid"], _reason_and_stage(request)
        await self._coordinator.roll_back(gid, request.caller, reason, if_stage=stage)
        return await self._show_after_action(request)

    async def stop(self, request: Request) -> Response:
        gid, (reason, stage) = request.path_params["gid"], _reason_and_stage(request)
        await self._coordinator.stop(gid, request.caller, reason, if_stage=stage)
        return await self._show_after_action(request)

    def _repair_handler(self, how: str) -> Handler:
        """Return the handler for one of the repairs. All need the step, such as 02/action, and a reason."""

        async def repair(request: Request) -> Response:
            gid = request.path_params["gid"]
            if how == "done":
                transaction = await self._coordinator.get(gid)
                if transaction and workflows.call_of(transaction):
                    return await self._actions.complete(request)
                if transaction and (
                    request.body.strip() not in (b"", b"{}") or Params(request).flag("dry_run")
                ):
                    raise BadRequest("only the steps of unfinished workflows accept a result or a dry run")
            params = Params(request, ("step", "reason", "if_stage", *(("url",) if how == "redirect" else ())))
            branch_id, _, op = params.text("step").rpartition("/")
            reason, url = params.text("reason")[:REASON_CHARACTERS_MAX], params.text("url")
            if not branch_id or not reason:
                raise BadRequest("specify the step, such as 02/action, and the reason")
            if how == "redirect":
                try:
                    self._check_url(url)
                    check_query(url, {"gid": gid, "branch_id": branch_id, "op": op})
                except ValueError as error:
                    raise BadRequest(f"url: {error}") from None
            key, stage = CallKey(branch_id, op), params.text("if_stage")
            await self._coordinator.repair(gid, key, how, request.caller, reason, url, if_stage=stage)
            return await self._show_after_action(request)

        return repair

    async def answer_question(self, request: Request) -> Response:
        """Tell a barrier that has no record of an action whether to run its compensation."""
        gid, params = request.path_params["gid"], Params(request, ("step", "question", "answer", "reason"))
        question = Question(params.text("step").removesuffix("/compensate"), params.text("question"))
        operator = Operator(request.caller, params.text("reason")[:REASON_CHARACTERS_MAX])
        if not (all(question) and operator.reason and params.text("answer") in ANSWERS):
            raise BadRequest(
                "specify the step and the question as `quorumlog tx show` names them, the answer run or skip,"
                " and the reason"
            )
        await self._coordinator.answer(gid, question, params.text("answer"), operator)
        return await self._show_after_action(request)

    async def purge(self, request: Request) -> Response:
        """Remove one page of finished transactions before their retention ends, and keep their ids."""
        params = Params(request, ("id", *PURGE_FILTERS, "finished_before", "limit", "cursor", "dry_run"))
        query = read_query(params, request.scope, limit=PURGE_PAGE_MAX, limit_max=PURGE_PAGE_MAX)
        if bool(query.gids) == any(map(params.text, PURGE_FILTERS)):
            raise BadRequest(f"pass either ids or at least one of the filters {', '.join(PURGE_FILTERS)}")
        if len(query.gids) > PURGE_PAGE_MAX:
            raise BadRequest(f"pass at most {PURGE_PAGE_MAX} ids")
        if query.status is not None and not query.status.is_final:
            raise BadRequest(f"only finished transactions can be purged: status cannot be {query.status}")
        for name in ("until", "finished_before"):
            if params.text(name) and params.time_unix_ms(name) <= 0:  # 0 would stand for no limit
                raise BadRequest(f"{name} must be later than 1970")
        before_ms = params.time_unix_ms("finished_before") or self._coordinator.now_unix_ms() + 1
        query = replace(query, finished_before_unix_ms=before_ms, is_bounded=True)
        purge = await self._coordinator.purge(query, is_dry_run=params.flag("dry_run"))
        return answer(
            {
                "purged": purge.purged,
                "kept": purge.kept,
                "finished_before": views.rfc3339(before_ms),
                "next_cursor": purge.next_cursor,
            }
        )

    async def unknown_ids(self, request: Request) -> Response:
        """Say which ids have neither a transaction nor a tombstone, and when they can have been lost."""
        gids = read_body(request).texts("ids")
        if len(gids) > PAGE_MAX:
            raise BadRequest(f"pass at most {PAGE_MAX} ids")
        coordinator = self._coordinator
        unknown, restore = await coordinator.unknown(gids), await coordinator.describe_restore()
        return answer(
            {
                "unknown": unknown,
                "restored_unix_s": restore.unix_s,
                "lost_since_unix_s": restore.lost_since_unix_s,
                "now_unix_s": coordinator.now_unix_ms() // 1000,
                "id_retention_s": coordinator.workflows.deps.id_retention_s,
            }
        )

    async def export(self, request: Request) -> Response:
        """Send each transaction as a line of JSON, as soon as it is found."""
        query = read_query(Params(request, FILTERS), request.scope, limit=EXPORT_MAX, limit_max=EXPORT_MAX)
        lines = self._export_lines(query)
        first = await anext(lines, b"")  # an error before the first line still gets its HTTP status

        async def export() -> AsyncGenerator[bytes]:
            yield first
            async for line in lines:
                yield line

        return Response(export(), media_type="application/x-ndjson")

    async def _export_lines(self, query: Query) -> AsyncGenerator[bytes]:
        async for transaction in find_all(self._coordinator, query, query.limit):
            with suppress(Unreadable):  # left out, as in a search
                yield json.dumps(await self._render_details(transaction, query.scope)).encode() + b"\n"

    async def status(self, request: Request) -> Response:
        coordinator, scope = self._coordinator, request.scope
        if scope.service:  # omit corrupt records, whose service is unknown
            return answer(views.state(await ServiceView(coordinator).scoped_state(scope), self._version, {}))
        return answer(views.state(coordinator.state(), self._version, await coordinator.unreadable()))

    async def ready(self, request: Request) -> Response:
        """The health check of clients and load balancers. It needs no token, so its error names no member."""
        try:
            await self._coordinator.catch_up()
        except Unavailable:
            raise Unavailable("this node cannot reach a majority, or has not caught up", "no") from None
        return answer({"ready": True})

    async def resume(self, request: Request) -> Response:
        await self._coordinator.resume(request.caller)
        return await self.status(request)

    def _context(self, scope: Scope) -> views.Context:
        return ServiceView(self._coordinator) if scope.service else self._coordinator

    async def _show_after_action(self, request: Request) -> Response:
        """Respond with the transaction, and with whether the action was needless. A request that is repeated
        finds itself in the timeline, and gets its first answer."""
        gid, name = request.path_params["gid"], request.path.rpartition("/")[2]
        details = await self._details_after_action(gid, request.scope)
        operator = Operator(request.caller, Params(request).text("reason")[:REASON_CHARACTERS_MAX])
        timeline = await self._coordinator.timeline(gid)
        own = (entry.op for entry in timeline if not entry.branch_id and entry.detail == operator.detail)
        return answer(details | {"was_needless": all(op.partition(" ")[0] != name for op in own)})

    async def _details_after_action(self, gid: str, scope: Scope) -> views.Json:
        try:
            return await self._render_details(await self._coordinator.existing(gid), scope)
        except Unreadable as error:  # the action succeeded, but e.g. a timeline entry is corrupt
            error.applied = "yes"
            raise

    async def _render_details(
        self, transaction: Transaction, scope: Scope, *, with_payloads: bool = False
    ) -> views.Json:
        timeline = await self._coordinator.timeline(transaction.gid)
        context = self._context(scope)
        if transaction.model != "workflow":
            return views.details(transaction, timeline, context, with_payloads=with_payloads)
        inspection = await inspect(self._coordinator.workflows, transaction)
        shown = without_values(transaction) if inspection.is_hidden else transaction
        with_calls, timeline = with_steps(
            shown, inspection.history.steps, timeline, is_hidden=inspection.is_hidden
        )
        waits = (step for step in open_steps(inspection.history.steps) if step.type in ("event", "message"))
        expected = next((f"{step.type} {step.name}".rstrip() for step in waits), "")
        return views.details(
            shown,
            timeline,
            context,
            with_payloads=with_payloads,
            with_calls=with_calls,
            expected=expected,
            clashes=[(str(step.key), step.clash) for step in inspection.history.steps if step.clash],
            more_actions=offers.for_workflow(inspection),
        )


def _reason_and_stage(request: Request) -> tuple[str, str]:
    params = Params(request, ("reason", "if_stage"))
    return params.text("reason")[:REASON_CHARACTERS_MAX], params.text("if_stage")


def cluster_route(observe: Observer | None) -> Route:
    """Return the route that shows the cluster. It admits bound tokens too: an outage affects every
    service."""

    async def show(request: Request) -> Response:
        Params(request, ())
        if observe is None:
            raise NotFound("this coordinator does not run in a cluster")
        return answer(asdict(await observe()))

    return Route("GET", "/v1/cluster", Role.READ, Rule.NO_SERVICE, show)
