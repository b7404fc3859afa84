"""Routes a request to its handler."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple, assert_never
from urllib.parse import unquote

from coordinator.api import bodies
from coordinator.api.access import Role
from coordinator.api.messages import Handler, Request
from coordinator.coordinator import Coordinator
from coordinator.errors import CoordinatorError, Forbidden, NotFound


class Rule(Enum):
    """How a route is authorized for tokens that are bound to a service.

    Most rules are enforced here, before the handler runs, so the handler needs no check of its own. Unbound
    tokens skip them.
    """

    NO_SERVICE = auto()
    """The request touches nothing that belongs to a service."""
    WHOLE_CLUSTER = auto()
    """The request concerns all services. A bound token is refused."""
    GID_IN_PATH = auto()
    """The request concerns an existing transaction, which must belong to the token's service."""
    GID_IN_BODY = auto()
    """Like `GID_IN_PATH`, with the id in the field `gid`."""
    SERVICE_IN_BODY = auto()
    """The field `service` must name the token's service. The handler must touch only keys of that service,
    or get its workflow from `Workflows.get_workflow`."""
    IN_HANDLER = auto()
    """The handler applies `Request.scope`. Required for listings, and for handlers that create a transaction,
    since another service could take the id between a separate check and the write."""


async def enforce_rule(rule: Rule, request: Request, coordinator: Coordinator) -> None:
    """Raise Forbidden if a request with a bound token breaks the rule of its route."""
    service = request.scope.service
    match rule:
        case Rule.NO_SERVICE | Rule.IN_HANDLER:
            pass
        case Rule.WHOLE_CLUSTER:
            raise Forbidden(f"this concerns all services, and the token is bound to the service {service}")
        case Rule.GID_IN_PATH:
            await _check_transaction(request.path_params["gid"], request, coordinator)
        case Rule.GID_IN_BODY:
            await _check_transaction(bodies.read_gid(bodies.read_body(request)), request, coordinator)
        case Rule.SERVICE_IN_BODY:
            if bodies.read_body(request).text("service") != service:
                raise Forbidden(
                    f"the token is bound to the service {service}, so `service` must be that name"
                )
        case _:
            assert_never(rule)


async def _check_transaction(gid: str, request: Request, coordinator: Coordinator) -> None:
    # An unknown id is refused here: the handler could find one that another service has just created.
    request.scope.check(await coordinator.existing(gid))


class Route(NamedTuple):
    method: str
    path: str
    """{NAME} matches any non-empty segment."""
    role: Role | None
    """The required role, or None if the route is public."""
    rule: Rule
    handler: Handler


class WrongMethod(CoordinatorError):
    """The path exists, but not for this method."""

    def __init__(self, allowed: Iterable[str]) -> None:
        super().__init__("405: Method Not Allowed")
        self.allowed = ", ".join(sorted(allowed))


class Routes:
    def __init__(self, routes: Iterable[Route]) -> None:
        self._all: dict[str, dict[str, Route]] = {}
        """The routes, keyed by path and then by method."""
        for route in routes:
            self._all.setdefault(route.path, {})[route.method] = route
        self._fixed = {path: methods for path, methods in self._all.items() if "{" not in path}

    def find(self, request: Request) -> Route:
        """Return the route of a request, and set its `path_params`. Raises NotFound, WrongMethod."""
        methods = self._fixed.get(request.path) or self._match(request)
        if request.method not in methods:
            raise WrongMethod(methods)
        return methods[request.method]

    def _match(self, request: Request) -> dict[str, Route]:
        segments = [unquote(part) for part in request.path.split("/")]
        for path, methods in self._all.items():
            parts = path.split("/")
            if len(parts) == len(segments) and all(map(_segment_matches, parts, segments, strict=False)):
                named = zip(parts, segments, strict=True)
                request.path_params = {part[1:-1]: value for part, value in named if part.startswith("{")}
                return methods
        raise NotFound("404: Not Found")


def _segment_matches(part: str, value: str) -> bool:
    return part == value or (part.startswith("{") and value != "")
