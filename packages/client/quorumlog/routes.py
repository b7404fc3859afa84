"""Detects decorators in the wrong order:

    @flask_participant(connect)
    @app.post("/take")
    def take(cursor, count): ...

Here Flask would call the undecorated function, without a cursor, and nobody would notice before the first
request. So the participant's decorator checks whether an app or router already routes to the function.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from types import CellType
from typing import Any, Final

_FUNCTIONS: Final[Mapping[tuple[str, str], Callable[[Any], Iterable[Any]]]] = {
    ("flask", "Flask"): lambda app: app.view_functions.values(),
    ("flask", "Blueprint"): lambda blueprint: (
        cell.cell_contents
        for register in blueprint.deferred_functions
        for cell in register.__closure__ or ()
        if cell != CellType()  # an empty one
    ),
    ("starlette.applications", "Starlette"): lambda app: _attributes(app.routes, "endpoint"),
    ("starlette.routing", "Router"): lambda router: _attributes(router.routes, "endpoint"),
    ("aiohttp.web", "RouteTableDef"): lambda table: _attributes(table, "handler"),
}
"""For the module and name of each class that holds routes: how to list their handlers."""


def check_order(work: Callable[..., Any], scope: Mapping[str, Any]) -> None:
    """Raise TypeError if a route leads to `work` itself. `scope` has the variables where it is decorated."""
    kinds = [
        (getattr(sys.modules[module], name), functions)
        for (module, name), functions in _FUNCTIONS.items()
        if module in sys.modules
    ]
    for name, value in scope.items():
        for kind, functions in kinds:
            # Not isinstance: that reads `__class__`, which would initialize lazy proxies.
            if issubclass(type(value), kind) and any(function is work for function in functions(value)):
                raise TypeError(
                    f"the route leads to {work.__name__} itself: write @{name}.post(...) above the decorator "
                    "of the participant, not below it"
                )


def _attributes(routes: Iterable[Any], name: str) -> Iterable[Any]:
    return (getattr(route, name, None) for route in routes)
