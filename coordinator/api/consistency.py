"""The header by which a request that only reads accepts an old state (`coordinator.storage.consistency`)."""

from __future__ import annotations

from typing import Final

from coordinator.api.access import Role
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.errors import BadRequest
from coordinator.storage.consistency import serializable_reads

HEADER: Final = "quorumlog-consistency"


def with_consistency(route: Route) -> Route:
    """Return a route that honours the header, if it only reads. All others are always linearizable."""
    if route.role is not Role.READ:
        return route
    handler = route.handler

    async def handle(request: Request) -> Response:
        match request.headers.get(HEADER, "linearizable"):
            case "linearizable":
                return await handler(request)
            case "serializable":
                with serializable_reads():
                    return await handler(request)
            case _:
                raise BadRequest("the header Quorumlog-Consistency must be linearizable or serializable")

    return route._replace(handler=handle)
