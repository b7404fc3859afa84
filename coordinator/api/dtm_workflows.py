"""DTM's protocol for workflows, as its clients in Go and C# speak it.

prepareWorkflow   starts a workflow, or returns its recorded steps. The service then runs the function
registerBranch    records the outcome of a step
submit            records the outcome of the function

The Go client has some quirks:

* It sends prepareWorkflow again when it resumes a workflow. Empty data is then "" instead of null, and the
  URL names another host if the service has moved.
* The first step has the branch "", unless the function asks for a new one.
* It parses every response to prepareWorkflow as a transaction, even an error (`answer_error`).
"""

from __future__ import annotations

import json
import time
from base64 import b64decode, b64encode
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from coordinator.api import bodies
from coordinator.api.answers import dtm_answer
from coordinator.api.fields import Fields, parse_object
from coordinator.api.messages import Request, Response
from coordinator.coordinator import Coordinator
from coordinator.errors import AlreadyDecided, BadRequest, NotFound
from coordinator.models.workflow import CALLED
from coordinator.scope import Scope
from coordinator.storage import digests
from coordinator.storage.workflows import Outcome
from coordinator.transaction import Branch, CallKey, CallStatus, Status, Transaction
from quorumlog._protocol.limits import TAG_CHARACTERS_MAX
from quorumlog._protocol.payloads import as_bytes
from quorumlog._protocol.trace_context import read_trace

_STATUSES: Final = {"succeed": CallStatus.SUCCEED, "failed": CallStatus.FAILED}


class DtmWorkflows:
    def __init__(self, coordinator: Coordinator, check_url: bodies.CheckUrl) -> None:
        self._coordinator = coordinator
        self._check_url = check_url

    async def prepare(self, request: Request) -> Response:
        transaction = self._read(bodies.read_body(request))
        transaction.trace = read_trace(request.headers)
        with suppress(AlreadyDecided):  # the response carries its outcome
            await self._coordinator.prepare(transaction, request.scope)
        known = await self._coordinator.get(transaction.gid)
        if known is None:
            raise NotFound(f"there is no transaction {transaction.gid}")
        result, steps = await self._coordinator.workflows.dtm.progress(known)
        return dtm_answer(
            {
                "dtm_result": "SUCCESS",
                "transaction": {
                    "gid": known.gid,
                    "status": known.status.value,
                    "rollback_reason": known.rollback_reason,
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
        """Return a new workflow."""
        if body.text("trans_type") != "workflow":
            raise BadRequest("trans_type must be workflow")
        gid, custom_data = bodies.read_gid(body), body.text("custom_data")
        custom = Fields(parse_object(custom_data or "{}", "custom_data"), "custom_data")
        name = custom.text("name") or "workflow"
        called = {"gid": gid, "trans_type": "workflow", "branch_id": CALLED, "op": name}
        url = bodies.read_url(body, "query_prepared", self._check_url, called)
        data = _decoded(custom, "data")
        transaction = Transaction(
            gid=gid,
            model="workflow",
            status=Status.PREPARED,
            began=0,
            created_unix_ms=0,
            options=bodies.read_options(body),
            branches=[Branch(CALLED, {name: url}, data)] if url else [],
            custom_data=custom_data,
            protocol=body.text("protocol"),
            tags=(name[:TAG_CHARACTERS_MAX],),
        )
        same = replace(transaction, branches=[], custom_data=json.dumps([name, data]))
        transaction.digest = digests.digest(same)
        return transaction

    async def register(self, body: Fields, scope: Scope) -> dict[str, Any]:
        key = CallKey(body.text("branch_id"), body.text("op"))
        if not key.op or max(map(len, key)) > TAG_CHARACTERS_MAX or body.text("status") not in _STATUSES:
            raise BadRequest("op and status are needed; status is succeed or failed")
        now = time.time_ns() // 1_000_000
        outcome = Outcome("step", "", _STATUSES[body.text("status")], body.text("data"), now, now)
        await self._coordinator.workflows.dtm.note(bodies.read_gid(body), key, outcome, scope)
        return {}

    async def submit(self, body: Fields, scope: Scope) -> dict[str, Any]:
        said = Fields(body.mapping("req_extra"), "req_extra")
        if said.text("status") not in _STATUSES:
            raise BadRequest("req_extra.status must be succeed or failed")
        status = Status(said.text("status"))
        text = said.text("result") if status is Status.SUCCEED else said.text("rollback_reason")
        await self._coordinator.workflows.dtm.submit(bodies.read_gid(body), status, text, scope)
        return {}


def _decoded(fields: Fields, name: str) -> str:
    try:
        return b64decode(fields.text(name), validate=True).decode("utf-8", "surrogateescape")
    except ValueError:
        raise BadRequest(f"{fields.path(name)} must be Base64") from None
