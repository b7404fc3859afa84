"""The route that shows the members of the cluster, its leader, its ack policy and injected faults."""

from __future__ import annotations

from dataclasses import asdict

from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route
from coordinator.api.rules import Rule
from coordinator.cluster import Observer
from coordinator.errors import NotFound


def cluster_route(observe: Observer | None) -> Route:
    """A token that is bound to a service may ask too: an outage of the cluster is one of its service."""

    async def show(request: Request) -> Response:
        Params(request, ())
        if observe is None:
            raise NotFound("this coordinator does not run in a cluster")
        return answer(asdict(await observe()))

    return Route("GET", "/v1/cluster", Role.READ, Rule.NO_SERVICE, show)
