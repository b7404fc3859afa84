"""Detects decorators in the wrong order:

    @flask_participant(connect)
    @app.post("/take")
    def take(cursor, count): ...

Here Flask would call the undecorated function, without a cursor, and nobody would notice before the first
request. So the participant's decorator checks whether an app or router already routes to the function.

A decorator for views, such as `login_required`, belongs above the participant's too. Below it, it would be
part of the work, which the barrier skips for duplicates, null compensations and XA decisions. Others, such as
`transaction.atomic`, are meant to be part of the work, so only those that we recognize are reported.
One that takes the request, or comes from a package for logins, is refused. A service's own one for Flask can
only be suspected, and gets a warning.
"""

from __future__ import annotations

import inspect
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CellType, FunctionType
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

_GUARD_PACKAGES: Final = frozenset(
    {"aiohttp_security", "flask_httpauth", "flask_jwt_extended", "flask_login", "slowapi", "starlette"}
)
"""Their decorators are for views, although the first parameter of their wrappers is not `request`."""
_REJECTIONS: Final = ("abort", "redirect", "Forbidden", "Unauthorized", 401, 403, 429)
"""Names and constants with which a Flask decorator turns a request away."""


def check_order(work: Callable[..., Any], scope: Mapping[str, Any]) -> None:
    """Raise TypeError if `work` is a view already. `scope` has the variables where it is decorated."""
    _check_no_route(work, scope)
    for wrapper in _wrappers(work):
        module = wrapper.__globals__.get("__name__", "")
        takes_request = wrapper.__code__.co_varnames[: wrapper.__code__.co_argcount][:1] == ("request",)
        is_harmless = module == "django.views.decorators.csrf"  # `csrf_exempt`, which the view is anyway
        if (takes_request and not is_harmless) or module.partition(".")[0] in _GUARD_PACKAGES:
            raise TypeError(_misplaced(wrapper))


def warn_of_guards(work: Callable[..., Any]) -> None:
    """Warn if a decorator of `work` rejects requests. Flask's show that only in their code."""
    for wrapper in _wrappers(work):
        code = wrapper.__code__
        constants = [part for each in code.co_consts for part in (each if type(each) is tuple else [each])]
        if any(each in _REJECTIONS for each in (*code.co_names, *constants)):
            warnings.warn(_misplaced(wrapper), stacklevel=4)


def _wrappers(work: Any) -> Iterator[FunctionType]:
    """Yield the functions that decorators have put around a function, with or without `functools.wraps`."""
    while work is not None:
        inner = getattr(work, "__wrapped__", None)
        if isinstance(work, FunctionType) and (inner or work.__code__.co_flags & inspect.CO_VARARGS):
            yield work
        work = inner


def _misplaced(wrapper: FunctionType) -> str:
    decorator = f"{wrapper.__globals__.get('__name__')}.{wrapper.__code__.co_qualname.partition('.')[0]}"
    return (
        f"{wrapper.__name__} has a decorator for views, from {decorator}: write it above the decorator of the"
        " participant. Below it, it would not run for every request"
    )


def _check_no_route(work: Callable[..., Any], scope: Mapping[str, Any]) -> None:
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
