"""The endpoint that removes finished transactions before their retention ends, and keeps their ids.

Each request handles one page of a search, so it is short whatever matches, and the caller follows the cursor.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from coordinator.api import views
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route
from coordinator.api.rules import Rule
from coordinator.api.searches import read_query
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest

FILTERS: Final = ("tag", "status", "type", "service", "function", "since", "until")
PAGE_MAX: Final = 200
"""The transactions of a page are in memory together, with their payloads."""


class Purges:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def routes(self) -> list[Route]:
        return [Route("POST", "/v1/purge", Role.OPERATE, Rule.IN_HANDLER, self.purge)]

    async def purge(self, request: Request) -> Response:
        params = Params(request, ("id", *FILTERS, "finished_before", "limit", "cursor", "dry_run"))
        query = read_query(params, request.scope, limit=PAGE_MAX, limit_max=PAGE_MAX)
        if bool(query.gids) == any(map(params.text, FILTERS)):
            raise BadRequest(f"give either ids, or some of the filters {', '.join(FILTERS)}")
        if len(query.gids) > PAGE_MAX:
            raise BadRequest(f"give at most {PAGE_MAX} ids")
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
