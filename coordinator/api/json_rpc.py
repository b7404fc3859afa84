"""DTM's API over JSON-RPC 2.0. The HTTP status is always 200, and errors are in the body, as with DTM."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from coordinator.acks import AckBarrier
from coordinator.api import acks, bodies
from coordinator.api.access import Role
from coordinator.api.answers import Ongoing, dtm_answer, status_of
from coordinator.api.dtm import Operation, new_gid
from coordinator.api.fields import Fields
from coordinator.api.lint import misspelt_fields
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route, Rule
from coordinator.errors import AlreadyDecided, BadRequest, CoordinatorError, Denied, StoreUnavailable

_NO_JSON: Final = -32700
_NO_REQUEST: Final = -32600
_NO_METHOD: Final = -32601
_OTHER_ERROR: Final = -32603
_CODES: Final = {409: -32901, 425: -32902}
"""Codes for errors that have their own status in DTM's HTTP API."""


class JsonRpc:
    def __init__(self, operations: Mapping[str, Operation], ack_barrier: AckBarrier) -> None:
        self._ack_barrier = ack_barrier
        self._operations = operations

    def routes(self) -> list[Route]:
        return [Route("POST", acks.JSON_RPC, Role.SUBMIT, Rule.IN_HANDLER, self.handle)]

    async def handle(self, request: Request) -> Response:
        try:
            call = bodies.read_body(request)
        except BadRequest as error:
            return _failed("", _NO_JSON, str(error))
        try:
            call_id, method = call.text("id"), call.text("method")
            if not call_id or call.text("jsonrpc") != "2.0":
                raise BadRequest('jsonrpc must be "2.0", and id a string that is not empty')
            params = Fields(call.mapping("params"), "params")
        except BadRequest as error:
            return _failed("", _NO_REQUEST, str(error))
        if method == "newGid":
            return _done(call_id, {"gid": new_gid()})
        if method not in self._operations:
            return _failed(call_id, _NO_METHOD, f"there is no method {method!r}")
        try:
            return await self._carry_out(call_id, self._operations[method], params, request)
        except CoordinatorError as error:
            if isinstance(error, Denied):
                request.denial = error
            return _refused(call_id, error)

    async def _carry_out(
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
            failure = await acks.unmet(ack, request)
        response = (
            _refused(call_id, failure) if failure else _done(call_id, result | acks.describe(ack) or None)
        )
        return response if ack is None else replace(response, headers=acks.headers(ack))


def _done(call_id: str, result: object) -> Response:
    return dtm_answer({"jsonrpc": "2.0", "id": call_id, "error": None, "result": result})


def _refused(call_id: str, error: CoordinatorError) -> Response:
    response = _failed(call_id, _CODES.get(status_of(error), _OTHER_ERROR), str(error))
    return replace(response, is_last=isinstance(error, StoreUnavailable))


def _failed(call_id: str, code: int, message: str) -> Response:
    error = {"code": code, "message": message}
    return dtm_answer({"jsonrpc": "2.0", "id": call_id, "error": error, "result": None})
