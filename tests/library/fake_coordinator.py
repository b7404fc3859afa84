"""A coordinator on loopback that calls no services. It has DTM's API, and the tests decide the results."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.support.ports import free_port

ID_TAKEN = "there is another transaction with this id"
DECIDED = "the text is for people"


class FakeCoordinator:
    """Several nodes that share one state."""

    def __init__(self) -> None:
        self.transactions: dict[str, dict[str, Any]] = {}
        """gid -> the body that started the transaction, with its `status` and `rollback_reason`."""
        self.requests: list[str] = []
        """The number of the node and the request, for example "0 submit"."""
        self.faults: list[str] = []
        """The faults of the next requests: `lose` loses the answer, `fail` fails before any change,
        `pause` is the answer after a restore, and "" is no fault."""
        self.refusal = ""
        """The reason for which sagas are rolled back."""
        self.ongoing = 0
        """How often a saga is still unfinished when a client waits for its result."""
        self.status_of_ongoing = "submitted"
        self.time_is_up_at = 0
        """The number of the request during which a minute passes, so that all time limits end."""
        self.authorization: str | None = None
        """The Authorization header of the last request."""
        self.urls = ""

    @asynccontextmanager
    async def serve(self, nodes: int, port: int = 0) -> AsyncIterator[None]:
        async with AsyncExitStack() as servers:
            for number in range(nodes):
                app = web.Application()
                app.router.add_route("*", "/api/dtmsvr/{what}", partial(self.handle, number))
                server = await servers.enter_async_context(TestServer(app, port=port or free_port()))
                self.urls += f"{',' if number else ''}http://127.0.0.1:{server.port}"
            yield

    async def handle(self, number: int, request: web.Request) -> web.Response:
        what = request.match_info["what"]
        self.requests.append(f"{number} {what}")
        self.authorization = request.headers.get("Authorization")
        if len(self.requests) == self.time_is_up_at:
            loop = asyncio.get_running_loop()
            now = loop.time
            loop.time = lambda: now() + 60  # type: ignore[method-assign]
        fault = self.faults.pop(0) if self.faults else ""
        if fault == "fail":
            return web.json_response({"message": "no leader"}, status=503)
        if fault == "deny":
            return web.json_response({"message": "send a token"}, status=401)
        if fault == "pause":
            return web.json_response({"message": "transactions of a backup"}, status=423)
        if what == "query":
            transaction = self.transactions.get(request.query["gid"])
            return web.json_response({"transaction": transaction, "branches": []})
        status, message = getattr(self, what)(await request.json())
        if fault == "lose":
            assert request.transport is not None
            request.transport.abort()
        result = {200: "SUCCESS", 409: "FAILURE", 425: "ONGOING"}.get(status)
        answer = {"dtm_result": result, "message": message}
        if message == ID_TAKEN:
            answer["reason"] = "id_taken"
        elif status == 409:
            known = self.transactions[(await request.json())["gid"]]
            answer |= {"status": known["status"], "rollback_reason": known.get("rollback_reason", "")}
        return web.json_response(answer, status=status)

    def prepare(self, body: dict[str, Any]) -> tuple[int, str]:
        known = self.transactions.setdefault(body["gid"], body | {"status": "prepared"})
        return (200, "") if known["status"] == "prepared" else (409, DECIDED)

    def registerBranch(self, body: dict[str, Any]) -> tuple[int, str]:
        assert all(isinstance(value, str) for value in body.values())
        self.transactions[body["gid"]].setdefault("branches", {})[body["branch_id"]] = body
        return 200, ""

    def submit(self, body: dict[str, Any]) -> tuple[int, str]:
        if not body["steps"] and body["trans_type"] != "tcc":
            return 400, "steps is missing"
        known = self.transactions.setdefault(body["gid"], body | {"status": "submitted"})
        if known["steps"] != body["steps"]:
            return 409, ID_TAKEN
        if known["status"] == "prepared":
            known["status"] = "submitted"
        if known["status"] in ("aborting", "failed"):
            return 409, DECIDED
        if body.get("wait_result") and self.ongoing:
            self.ongoing -= 1
            known.update(status=self.status_of_ongoing, rollback_reason=self.refusal)
            return 425, "it goes on"
        if body.get("wait_result"):
            known.update(status="failed" if self.refusal else "succeed", rollback_reason=self.refusal)
        return (409, self.refusal) if known["status"] == "failed" else (200, "")

    def abort(self, body: dict[str, Any]) -> tuple[int, str]:
        self.transactions[body["gid"]].update(status="aborting", rollback_reason=body["rollback_reason"])
        return 200, ""
