"""A participant on grpcio and aiohttp that records its calls. A method's name says how it behaves."""

import asyncio
from contextlib import asynccontextmanager
from typing import NamedTuple

import grpc
from aiohttp import web
from aiohttp.test_utils import TestServer
from grpc import StatusCode

REASON = "余额不足 100%"
SLOW_S = 0.4

_ALWAYS = {
    "Refuse": (StatusCode.ABORTED, REASON),
    "Broken": (StatusCode.UNKNOWN, "the database is away"),
    "Waiting": (StatusCode.FAILED_PRECONDITION, "ONGOING"),
}
_AT_FIRST = {
    "RefuseOnce": _ALWAYS["Refuse"],
    "Flaky": _ALWAYS["Broken"],
    "Ongoing": _ALWAYS["Waiting"],
    "OldOngoing": (StatusCode.ABORTED, "ONGOING"),
}


class Call(NamedTuple):
    name: str
    branch_id: str
    op: str
    data: bytes
    metadata: dict

    def __str__(self):
        return f"{self.name}:{self.branch_id}:{self.op}"


class Shop(grpc.GenericRpcHandler):
    """A method that is not listed above returns its request; Slow does so late. Over HTTP, /refuse, /broken
    and /slow behave like the methods of these names."""

    def __init__(self):
        self.calls = []
        self.handlers = {}
        """Further behaviours, by the name of the method. Each takes the request as bytes, and the context."""

    @asynccontextmanager
    async def running(self):
        server, app = grpc.aio.server(handlers=[self]), web.Application()
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        app.router.add_route("*", "/{name}", self._answer)
        await server.start()
        try:
            async with TestServer(app) as self._web:
                yield self
        finally:
            await server.stop(0)

    def url(self, name):
        """Return the URL of a method, or of a path if `name` begins with a slash. Leave a URL as it is."""
        if name.startswith("/"):
            return str(self._web.make_url(name))
        return f"{self.address}/trial.Shop/{name}" if name.isalpha() else name

    def story(self):
        return " ".join(map(str, self.calls))

    def service(self, details):
        name = details.method.rpartition("/")[2]

        async def handle(data, context):
            metadata = dict(context.invocation_metadata())
            call = Call(name, metadata["dtm-branch_id"], metadata["dtm-op"], data, metadata)
            is_first = str(call) not in map(str, self.calls)
            if name != "Execute":  # resumes a workflow, whose own calls count
                self.calls.append(call)
            if status := _ALWAYS.get(name) or (is_first and _AT_FIRST.get(name)):
                await context.abort(*status)
            if name == "Slow":
                await asyncio.sleep(SLOW_S)
                self.calls.append(call._replace(name="SlowEnd"))
            if name in self.handlers:
                await self.handlers[name](data, context)
            return data

        return grpc.unary_unary_rpc_method_handler(handle)

    async def _answer(self, request):
        name, query = request.match_info["name"], request.query
        self.calls.append(Call(name, query["branch_id"], query["op"], await request.read(), {}))
        if name == "slow":
            await asyncio.sleep(SLOW_S)
        return web.json_response({}, status={"refuse": 409, "broken": 500}.get(name, 200))
