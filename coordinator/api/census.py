"""The endpoints that list the live workers, and the workflow functions with their queues."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route, Rule
from coordinator.api.views import Json, rfc3339
from coordinator.coordinator import Coordinator
from coordinator.workflows.census import Census, FunctionLoad, LiveWorker

LISTED: Final = 1_000
LISTED_MAX: Final = 10_000
"""The default and the largest `limit`."""


class CensusRoutes:
    """They answer from this node's memory, and so also without a majority."""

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
            worker_view(each, now_ms)
            for census in self._services(request, params)
            for each in census.workers()
            if not function or each.functions is None or function in each.functions
        )
        return _listing("workers", found, params)

    async def functions(self, request: Request) -> Response:
        params = Params(request, ("service", "unserved", "limit"))
        only_unserved = params.flag("unserved")
        found = (
            function_view(each)
            for census in self._services(request, params)
            for each in census.functions()
            if each.is_unserved or not only_unserved
        )
        return _listing("functions", found, params)

    def _services(self, request: Request, params: Params) -> Iterator[Census]:
        return self._coordinator.workflows.census(request.scope, params.text("service"))


def _listing(name: str, found: Iterator[Json], params: Params) -> Response:
    listed = [*islice(found, params.limit(LISTED, LISTED_MAX))]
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
