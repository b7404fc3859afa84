"""DTM's API for running transactions, as its clients in Go, Java, PHP, C#, Node and Python call it."""

import asyncio
import json
import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Final

from coordinator.acks import AckBarrier
from coordinator.api import acks, bodies
from coordinator.api.access import Role
from coordinator.api.answers import (
    PREPARE_WORKFLOW,
    SUCCESS,
    Ongoing,
    RolledBack,
    answer,
    dtm_answer,
    status_of,
)
from coordinator.api.fields import Fields, parse_object
from coordinator.api.lint import misspelt_fields, probable_mistakes
from coordinator.api.messages import Handler, Request, Response, WaitLimit
from coordinator.api.routes import Route, Rule
from coordinator.coordinator import Coordinator
from coordinator.errors import (
    AlreadyDecided,
    BadRequest,
    CoordinatorError,
    Denied,
    StoreUnavailable,
)
from coordinator.models.workflow import CALLBACK_BRANCH_ID
from coordinator.scope import Scope
from coordinator.storage.digests import digest
from coordinator.storage.workflows import Outcome
from coordinator.transaction import (
    TWO_PHASE,
    Branch,
    CallKey,
    CallStatus,
    Result,
    Status,
    Transaction,
    TransactionOutcome,
)
from quorumlog._protocol import fingerprints, payload_digests, redeliveries
from quorumlog._protocol.limits import REASON_CHARACTERS_MAX, TAG_CHARACTERS_MAX
from quorumlog._protocol.payloads import as_bytes
from quorumlog._protocol.redaction import redact, redact_url
from quorumlog._protocol.trace_context import read_trace

BASE: Final = "/api/dtmsvr"

WAIT_S: Final = 4.0
"""How long a response waits for a transaction to finish; shorter than the client timeouts. Over gRPC and for
DTM's Java client, the wait is extended while the transaction makes progress."""
JAVA_FIELD: Final = "subType"
"""Only DTM's Java client sends this field. It raises the same exception for 425 as for a rollback."""
JAVA_WAIT_S: Final = 50.0
"""DTM's Java client times out after 60 s. After a response with Retry-After, it repeats its request four
times."""
WAITS_MAX: Final = 5_000
"""The limit on waiting responses per node. Beyond it, a request immediately reports that its transaction is
still running."""
WAIT_FRACTION: Final = 0.8
"""If the client sets a short `request_timeout`, wait only this fraction of it. The Go client also uses that
setting as its own timeout."""
ERROR_CHARACTERS_MAX: Final = 100
"""How much of a failing participant's response to quote. Some return a whole HTML page."""


Operation = Callable[[Fields, Request], Awaitable[dict[str, Any]]]
"""Executes a request with these parameters, and returns additional response fields."""

_STATUSES: Final = {"succeed": CallStatus.SUCCEED, "failed": CallStatus.FAILED}

_PARSE_ERROR: Final = -32700
_INVALID_REQUEST: Final = -32600
_METHOD_NOT_FOUND: Final = -32601
_OTHER_ERROR: Final = -32603
_JSON_RPC_CODES: Final = {409: -32901, 425: -32902}
"""Codes for errors that have their own status in DTM's HTTP API."""


class Transactions:
    """The endpoints that prepare, submit and abort transactions, and register their branches."""

    def __init__(self, coordinator: Coordinator, check_url: bodies.CheckUrl) -> None:
        self._coordinator = coordinator
        self._check_url = check_url
        self._workflows = DtmWorkflows(coordinator, check_url)
        self._waiting_requests = 0
        self.operations: dict[str, Operation] = {
            "prepare": self._prepare,
            "submit": self._submit,
            "abort": self._abort,
            "registerBranch": self._register,
        }

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # cached, because this makes a system call

    def routes(self) -> list[Route]:
        aliases: dict[str, Operation] = {
            "registerXaBranch": self._register,
            "registerTccBranch": self._register,
        }
        aliases |= {alias: self.operations[name] for name, alias in fingerprints.ENDPOINTS.items()}
        return [
            Route("GET", f"{BASE}/newGid", Role.SUBMIT, Rule.NO_SERVICE, _new_gid),
            Route("POST", PREPARE_WORKFLOW, Role.SUBMIT, Rule.IN_HANDLER, self._workflows.prepare),
            *(
                Route("POST", f"{BASE}/{name}", Role.SUBMIT, Rule.IN_HANDLER, _http_handler(operation))
                for name, operation in {**self.operations, **aliases}.items()
            ),
        ]

    async def _prepare(self, body: Fields, request: Request) -> dict[str, Any]:
        transaction = bodies.read_transaction(body, self._check_url)
        if transaction.model == "saga":
            raise BadRequest("trans_type: a saga is submitted without being prepared")
        if transaction.model == "msg" and not transaction.query_prepared:
            raise BadRequest(
                "query_prepared is missing: the coordinator calls it to check whether the sender committed"
            )
        await self._fill_in(transaction, request)
        accepts_digest = body.flag(redeliveries.ACCEPTS_DIGEST_FIELD)
        if new := await self._coordinator.prepare(transaction, request.scope, accepts_digest=accepts_digest):
            request.withdraw = partial(self._coordinator.withdraw, new)
        fields = {
            redeliveries.RESTORED_FIELD: transaction.restored_unix_s,
            payload_digests.FIELD: accepts_digest and transaction.payload_digest,
        }
        return {name: value for name, value in fields.items() if value}

    async def _submit(self, body: Fields, request: Request) -> dict[str, Any]:
        if body.text("trans_type") == "workflow":
            return await self._workflows.submit(body, request.scope)
        began_s = self._loop.time()
        transaction = bodies.read_transaction(body, self._check_url)
        await self._fill_in(transaction, request)
        committed = payload_digests.read_given(body, redeliveries.COMMITTED_FIELD)
        await self._coordinator.submit(transaction, request.scope, committed)
        if transaction.options.wait_result:
            wait = (
                self._wait_for_java if JAVA_FIELD in body.names else partial(self._wait, request.wait_limit)
            )
            try:
                await wait(transaction, self._loop.time() - began_s)
            except StoreUnavailable as error:
                raise StoreUnavailable(str(error), "yes") from error
        warnings = probable_mistakes(body, transaction)
        return {"warnings": warnings} if warnings else {}

    async def _abort(self, body: Fields, request: Request) -> dict[str, Any]:
        gid, model = bodies.read_gid(body), bodies.read_model(body)
        # An overlong reason must not prevent the abort.
        reason = redact(body.text("rollback_reason"))[:REASON_CHARACTERS_MAX]
        await self._coordinator.abort(gid, model, reason, request.scope)
        return {}

    async def _register(self, body: Fields, request: Request) -> dict[str, Any]:
        if body.text("trans_type") == "workflow":
            return await self._workflows.register(body, request.scope)
        gid, model = bodies.read_gid(body), bodies.read_model(body)
        if model not in TWO_PHASE:
            raise BadRequest(f"trans_type: branches are registered for tcc and xa, not for {model}")
        branch = bodies.read_branch(body, model, self._check_url)
        await self._coordinator.register(gid, model, branch, request.scope)
        return {}

    async def _fill_in(self, transaction: Transaction, request: Request) -> None:
        """Add the request's digest and trace context, and replace a message's topics with their subscribers.

        If the message is already stored, the steps are cleared so that the stored ones apply. They are kept
        only for a prepared message whose retry has different steps, provided that those can be expanded.
        """
        transaction.digest, transaction.trace = digest(transaction), read_trace(request.headers)
        branches = transaction.branches
        if transaction.model != "msg" or (branches and not any(map(bodies.targets_topic, branches))):
            return
        stored = await self._coordinator.get(transaction.gid)
        if stored is None:
            transaction.branches = await self._resolved_steps(transaction)
            return
        steps = []
        if stored.status is Status.PREPARED and stored.digest != transaction.digest:
            with suppress(BadRequest):  # a retry must still learn if the stored attempt committed
                steps = await self._resolved_steps(transaction)
        transaction.branches = steps

    async def _resolved_steps(self, message: Transaction) -> list[Branch]:
        bodies.check_new_message(message)
        urls_by_topic = {topic.name: topic.urls for topic in await self._coordinator.topics()}
        steps = bodies.expand_topics(message.branches, urls_by_topic)
        bodies.check_limits(steps)
        return steps

    async def _wait_for_java(self, transaction: Transaction, spent_s: float) -> None:
        """Wait for the outcome for as long as DTM's Java client allows, while the transaction advances."""
        try:
            await self._wait(WaitLimit(JAVA_WAIT_S - spent_s), transaction, spent_s)
        except Ongoing as error:
            error.invites_retry = await self._coordinator.is_advancing(transaction.gid)
            raise

    async def _wait(self, wait_limit: WaitLimit | None, transaction: Transaction, spent_s: float) -> None:
        """Return once the transaction has succeeded, though `then` calls may still follow. Raises RolledBack,
        or Ongoing before the client times out. `spent_s` is how long the client has waited already."""
        wait_s = min(
            WAIT_S, WAIT_FRACTION * (transaction.options.request_timeout_s or WAIT_S / WAIT_FRACTION)
        )
        left_s = max(0.0, wait_s - spent_s)
        if self._waiting_requests >= WAITS_MAX:
            left_s, wait_limit = 0.0, None
        self._waiting_requests += 1
        try:
            outcome = await self._outcome(transaction.gid, left_s, wait_limit)
        finally:
            self._waiting_requests -= 1
        if outcome.status is Status.FAILED:
            reason = outcome.rollback_reason or "the transaction was rolled back"
            raise RolledBack(reason, outcome._replace(rollback_reason=reason))
        if not outcome.has_succeeded:
            last_error = await self._last_error(transaction)
            raise Ongoing(f"the transaction is still running: it is {outcome.status}{last_error}")

    async def _outcome(self, gid: str, wait_s: float, wait_limit: WaitLimit | None) -> TransactionOutcome:
        """Return a transaction's outcome, or its state after `wait_s`. Keep waiting while the transaction
        makes progress, until `wait_limit` expires."""
        coordinator = self._coordinator
        if wait_limit is None:
            return await coordinator.wait(gid, wait_s)
        async with wait_limit.cancel_scope():
            outcome = await coordinator.wait(gid, wait_s)
            while not outcome.is_decided and await coordinator.is_advancing(gid):
                outcome = await coordinator.wait(gid, WAIT_S)
            if outcome.is_decided:
                return outcome
        return await coordinator.wait(gid, 0)

    async def _last_error(self, transaction: Transaction) -> str:
        """Return a sentence suffix that describes the latest attempt if it failed; otherwise ""."""
        timeline = await self._coordinator.timeline(transaction.gid)
        if not timeline or timeline[-1].result in (Result.DONE, Result.REFUSED, Result.ONGOING):
            return ""
        last = timeline[-1]
        urls = {branch.branch_id: branch.urls for branch in transaction.branches}
        where = urls.get(last.branch_id, {}).get(last.op, f"{last.branch_id}/{last.op}")
        detail = transaction.redact(last.detail)[:ERROR_CHARACTERS_MAX]
        return f", and will retry {redact_url(where)} ({last.result}: {detail})"


def _http_handler(operation: Operation) -> Handler:
    async def handle(request: Request) -> Response:
        fields = await operation(bodies.read_body(request), request)
        return dtm_answer({"dtm_result": "SUCCESS", **fields}) if fields else SUCCESS

    return handle


def new_gid() -> str:
    return secrets.token_hex(16)


async def _new_gid(request: Request) -> Response:
    return answer({"gid": new_gid(), "dtm_result": "SUCCESS"})


class DtmWorkflows:
    """DTM's protocol for workflows, as its clients in Go and C# speak it.

    prepareWorkflow   starts a workflow, or returns its recorded steps. The service then runs the function
    registerBranch    records the outcome of a step
    submit            records the outcome of the function

    The Go client has some quirks:

    * It sends prepareWorkflow again when it resumes a workflow. Empty data is then "" instead of null, and
      the URL names another host if the service has moved.
    * The first step has the branch "", unless the function asks for a new one.
    * It parses every response to prepareWorkflow as a transaction, even an error (`answer_error`).
    """

    def __init__(self, coordinator: Coordinator, check_url: bodies.CheckUrl) -> None:
        self._coordinator = coordinator
        self._check_url = check_url

    async def prepare(self, request: Request) -> Response:
        transaction = self._read(bodies.read_body(request))
        transaction.trace = read_trace(request.headers)
        with suppress(AlreadyDecided):  # the response carries its outcome
            await self._coordinator.prepare(transaction, request.scope)
        stored = await self._coordinator.existing(transaction.gid)
        result, steps = await self._coordinator.workflows.dtm.progress(stored)
        return dtm_answer(
            {
                "dtm_result": "SUCCESS",
                "transaction": {
                    "gid": stored.gid,
                    "status": stored.status.value,
                    "rollback_reason": stored.rollback_reason,
                    "result": result,
                },
                "progresses": [
                    {
                        "branch_id": step.key.branch_id,
                        "op": step.key.op,
                        "status": step.outcome.status.value,
                        "bin_data": b64encode(as_bytes(step.outcome.data)).decode(),
                    }
                    for step in steps
                ],
            }
        )

    def _read(self, body: Fields) -> Transaction:
        if body.text("trans_type") != "workflow":
            raise BadRequest("trans_type must be workflow")
        gid, custom_data = bodies.read_gid(body), body.text("custom_data")
        custom = Fields(parse_object(custom_data or "{}", "custom_data"), "custom_data")
        name = custom.text("name") or "workflow"
        call_params = {"gid": gid, "trans_type": "workflow", "branch_id": CALLBACK_BRANCH_ID, "op": name}
        url = bodies.read_url(body, "query_prepared", self._check_url, call_params)
        data = _decode_base64(custom, "data")
        transaction = Transaction(
            gid=gid,
            model="workflow",
            status=Status.PREPARED,
            began=0,
            created_unix_ms=0,
            options=bodies.read_options(body),
            branches=[Branch(CALLBACK_BRANCH_ID, {name: url}, data)] if url else [],
            custom_data=custom_data,
            protocol=body.text("protocol"),
            tags=(name[:TAG_CHARACTERS_MAX],),
        )
        identity = replace(transaction, branches=[], custom_data=json.dumps([name, data]))
        transaction.digest = digest(identity)
        return transaction

    async def register(self, body: Fields, scope: Scope) -> dict[str, Any]:
        key = CallKey(body.text("branch_id"), body.text("op"))
        if not key.op or max(map(len, key)) > TAG_CHARACTERS_MAX or body.text("status") not in _STATUSES:
            raise BadRequest("op and status are required, and status must be succeed or failed")
        now = time.time_ns() // 1_000_000
        outcome = Outcome("step", "", _STATUSES[body.text("status")], body.text("data"), now, now)
        await self._coordinator.workflows.dtm.record_outcome(bodies.read_gid(body), key, outcome, scope)
        return {}

    async def submit(self, body: Fields, scope: Scope) -> dict[str, Any]:
        extra = Fields(body.mapping("req_extra"), "req_extra")
        if extra.text("status") not in _STATUSES:
            raise BadRequest("req_extra.status must be succeed or failed")
        status = Status(extra.text("status"))
        text = extra.text("result") if status is Status.SUCCEED else extra.text("rollback_reason")
        await self._coordinator.workflows.dtm.submit(bodies.read_gid(body), status, text, scope)
        return {}


def _decode_base64(fields: Fields, name: str) -> str:
    try:
        return b64decode(fields.text(name), validate=True).decode("utf-8", "surrogateescape")
    except ValueError:
        raise BadRequest(f"{fields.path(name)} must be Base64") from None


class JsonRpc:
    """DTM's API over JSON-RPC 2.0. The HTTP status is always 200, and errors are in the body, as with DTM."""

    def __init__(self, operations: Mapping[str, Operation], ack_barrier: AckBarrier) -> None:
        self._ack_barrier = ack_barrier
        self._operations = operations

    def routes(self) -> list[Route]:
        return [Route("POST", acks.JSON_RPC, Role.SUBMIT, Rule.IN_HANDLER, self.handle)]

    async def handle(self, request: Request) -> Response:
        try:
            call = bodies.read_body(request)
        except BadRequest as error:
            return _rpc_error("", _PARSE_ERROR, str(error))
        try:
            call_id, method = call.text("id"), call.text("method")
            if not call_id or call.text("jsonrpc") != "2.0":
                raise BadRequest('jsonrpc must be "2.0", and id must be a non-empty string')
            params = Fields(call.mapping("params"), "params")
        except BadRequest as error:
            return _rpc_error("", _INVALID_REQUEST, str(error))
        if method == "newGid":
            return _rpc_result(call_id, {"gid": new_gid()})
        if method not in self._operations:
            return _rpc_error(call_id, _METHOD_NOT_FOUND, f"there is no method {method!r}")
        try:
            return await self._execute(call_id, self._operations[method], params, request)
        except CoordinatorError as error:
            if isinstance(error, Denied):
                request.denial = error
            return _rpc_refusal(call_id, error)

    async def _execute(
        self, call_id: str, operation: Operation, params: Fields, request: Request
    ) -> Response:
        result: dict[str, object] = {}
        failure: CoordinatorError | None = None
        try:
            fields = await operation(params, request)
            if warnings := [*misspelt_fields(params), *fields.get("warnings", ())]:
                result["warnings"] = warnings
        except (Ongoing, AlreadyDecided) as error:
            failure = error
        ack = await self._ack_barrier()
        if ack is not None and not (ack.allows_success or isinstance(failure, AlreadyDecided)):
            failure = await acks.withdraw_and_explain(ack, request)
        response = (
            _rpc_refusal(call_id, failure)
            if failure
            else _rpc_result(call_id, result | acks.describe(ack) or None)
        )
        return response if ack is None else replace(response, headers=acks.headers(ack))


def _rpc_result(call_id: str, result: object) -> Response:
    return dtm_answer({"jsonrpc": "2.0", "id": call_id, "error": None, "result": result})


def _rpc_refusal(call_id: str, error: CoordinatorError) -> Response:
    response = _rpc_error(call_id, _JSON_RPC_CODES.get(status_of(error), _OTHER_ERROR), str(error))
    return replace(response, is_last=isinstance(error, StoreUnavailable))


def _rpc_error(call_id: str, code: int, message: str) -> Response:
    error = {"code": code, "message": message}
    return dtm_answer({"jsonrpc": "2.0", "id": call_id, "error": error, "result": None})
