"""Routes a request to its handler."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import unquote

from coordinator.api.access import Role
from coordinator.api.messages import Handler, Request
from coordinator.api.rules import Rule
from coordinator.errors import CoordinatorError, NotFound


class Route(NamedTuple):
    """A request that the API answers, and who may send it."""

    method: str
    path: str
    """{NAME} matches any non-empty segment."""
    role: Role | None
    """None if everybody may send it."""
    rule: Rule
    """What a token that is bound to a service may do with it."""
    handler: Handler


class WrongMethod(CoordinatorError):
    """The path exists, but not for this method."""

    def __init__(self, allowed: Iterable[str]) -> None:
        super().__init__("405: Method Not Allowed")
        self.allowed = ", ".join(sorted(allowed))


class Routes:
    def __init__(self, routes: Iterable[Route]) -> None:
        self._all: dict[str, dict[str, Route]] = {}
        """By path, then by method."""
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
        given = [unquote(part) for part in request.path.split("/")]
        for path, methods in self._all.items():
            parts = path.split("/")
            if len(parts) == len(given) and all(map(_fits, parts, given)):
                named = zip(parts, given, strict=True)
                request.path_params = {part[1:-1]: value for part, value in named if part.startswith("{")}
                return methods
        raise NotFound("404: Not Found")


def _fits(part: str, value: str) -> bool:
    return part == value or (part.startswith("{") and value != "")
