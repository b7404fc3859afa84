"""Lets FastAPI supply the parameters of a participant's function, as it does for any endpoint.

The endpoint's signature lists those parameters, so FastAPI resolves them before the barrier runs, even for a
duplicate, a null compensation or an XA decision. The signature omits parameters with plain defaults, and also
the payload, since the barrier must record an invalid payload as refused.

This module is imported on first use, and needs only Starlette.
"""

import inspect
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from inspect import Parameter
from typing import Annotated, Any, Final, ForwardRef, get_args, get_origin

from starlette.background import BackgroundTasks
from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection, Request
from starlette.responses import Response

from ..databases import Source
from .parameters import Function, Roles, is_required, is_scalar

_CONTEXT: Final = {"request": HTTPConnection, "background_tasks": BackgroundTasks, "response": Response}
"""Objects that FastAPI injects by type, but only into one parameter. The endpoint forwards them."""
_MARKER_CALL: Final = re.compile(r"\b(Depends|Security|Header|Cookie|Query|Path)\(")


class Dependencies:
    """A function's parameters, grouped by what supplies them."""

    def __init__(self, function: Function, connect: Source) -> None:
        """Classify the parameters. Raises TypeError if a dependency would not run or no handle is taken."""
        self._function = function
        self._context: dict[str, str] = {}
        """Maps each parameter that receives a context object to that object's key."""
        self._injected: list[Parameter] = []
        self._handles: list[str] = []
        """Parameters that depend on `connect`. They receive the handle for the barrier's transaction."""
        for param in function.parameters:
            if getattr(_marker(param), "dependency", None) is connect:
                self._handles.append(param.name)
            elif _marker(param) is not None or _has_type(
                param.annotation, _classes("security", "SecurityScopes")
            ):
                self._injected.append(param)
            elif keys := [key for key, kind in _CONTEXT.items() if _has_type(param.annotation, kind)]:
                self._context[param.name] = keys[0]
        self._supplied = {*self._context, *(param.name for param in self._injected)}
        self._check()
        others = self._roles({}).others
        self._url_parameters = [
            param for param in others if is_required(param) and is_scalar(param.annotation)
        ]
        """Path or query parameters. They are declared optional, since one may turn out to be the payload."""
        taken = {param.name for param in (*self._injected, *self._url_parameters)}
        self.names = {key: f"_{key}" if key in taken else key for key in _CONTEXT}
        """Maps each context key to the name of the endpoint's parameter."""

    def signature(self, guard: Callable[..., Any] | None) -> inspect.Signature:
        """Return the signature to expose to FastAPI. If it has dependencies, `guard` comes first."""
        kinds = _CONTEXT | {"request": Request}
        parameters = [
            Parameter(self.names[key], Parameter.KEYWORD_ONLY, annotation=kinds[key]) for key in kinds
        ]
        parameters[0] = parameters[0].replace(kind=Parameter.POSITIONAL_OR_KEYWORD)  # as Starlette passes it
        if guard is not None and any(_marker(param, "Depends") for param in self._injected):
            depends = _classes("params", "Depends")[0](guard)
            parameters.append(Parameter("_signature", Parameter.KEYWORD_ONLY, default=depends))
        for param in (*self._injected, *(param.replace(default=None) for param in self._url_parameters)):
            annotation = Any if isinstance(param.annotation, str) else param.annotation
            parameters.append(param.replace(kind=Parameter.KEYWORD_ONLY, annotation=annotation))
        return inspect.Signature(parameters, return_annotation=Response)

    def bind(self, context: Mapping[str, Any], solved: Mapping[str, Any]) -> tuple[Roles, dict[str, Any]]:
        """Return the parameter roles and the remaining arguments, given the values that FastAPI resolved."""
        function, request = self._function, context["request"]
        self._check_solved(solved)
        roles = self._roles(request.path_params)
        named = {name: context[key] for name, key in self._context.items()}
        named |= {param.name: solved[param.name] for param in self._injected}
        types = {param.name: function.type_of(param) for param in function.parameters}
        for name in {*function.from_path(roles, request.path_params)} - self._supplied:
            text = request.path_params[name]
            named[name] = solved[name] if name in solved else _convert_path(name, text, types.get(name, Any))
        for param in filter(is_required, roles.others):
            if param.name in solved and param.name in request.query_params:
                named[param.name] = solved[param.name]
            elif param.name == "request":
                named[param.name] = request
            elif not hasattr(function.work, "__wrapped__"):  # a decorator may supply it
                raise HTTPException(422, f"the URL is missing the {param.name} parameter")
        return roles, named

    def _roles(self, path: Mapping[str, Any]) -> Roles:
        function = self._function
        roles = function.roles({*self._supplied, *self._handles}, path)
        if self._handles:
            handle = next(param for param in function.parameters if param.name == self._handles[0])
            return Roles(handle, roles.handle, [*filter(None, [roles.payload]), *roles.others])
        first = function.parameters[0] if function.parameters else None
        if first is not None and _marker(first, "Depends") is not None and not _has_other_handle(roles):
            raise TypeError(
                f"the first parameter of {function.name} receives the barrier's transaction handle, so it"
                " cannot declare its own dependency. Pass that dependency to fastapi_participant(...), or"
                " add a handle parameter in front of it"
            )
        return roles

    def _check(self) -> None:
        function, others = self._function, self._roles({}).others
        if len(self._handles) > 1:
            raise TypeError(f"{function.name} depends on its database twice, but a call has one transaction")
        for param in others:
            if _marker(param, "Body") is not None:
                raise TypeError(f"{param.name} cannot use Body(): the body is the payload of {function.name}")
        for param in function.parameters:
            is_lazy = isinstance(getattr(_marker(param), "dependency", None), ForwardRef)
            if is_lazy or (isinstance(param.annotation, str) and _MARKER_CALL.search(param.annotation)):
                raise TypeError(self._undefined_message(param.name))
        if hidden := _hidden_function(function):
            raise TypeError(
                f"a decorator hides the dependencies of {hidden}. Use functools.wraps in it, or move it"
                " above the participant decorator"
            )

    def _check_solved(self, solved: Mapping[str, Any]) -> None:
        """Raise TypeError rather than run the function without one of its dependencies."""
        function = self._function
        if any(param.name not in solved for param in self._injected):
            raise TypeError(
                f"{function.name} has parameters that only FastAPI supplies. Add its route with"
                " @app.post(...) or add_api_route(...), not as a Starlette route"
            )
        for param in function.parameters:
            if isinstance(param.annotation, str) and _annotated_marker(function.type_of(param)) is not None:
                raise TypeError(self._undefined_message(param.name))

    def _undefined_message(self, name: str) -> str:
        return (
            f"the annotation of {name} uses a name that does not exist when {self._function.name} is"
            " decorated. Define or import it earlier, and not only under TYPE_CHECKING"
        )


def _classes(module: str, *names: str) -> tuple[type, ...]:
    """Return the named FastAPI classes, or () if the program has not imported FastAPI."""
    imported = sys.modules.get(f"fastapi.{module}")
    return tuple(getattr(imported, name) for name in names) if imported else ()


def _has_type(annotation: Any, kind: type | tuple[type, ...]) -> bool:
    while get_origin(annotation) is Annotated:
        annotation = get_args(annotation)[0]
    annotation = get_origin(annotation) or annotation
    return isinstance(annotation, type) and issubclass(annotation, kind)


def _marker(parameter: Parameter, *kinds: str) -> Any:
    """Return a parameter's marker, such as `Depends(...)` or `Header(...)`, or None."""
    if isinstance(parameter.default, _classes("params", *kinds or ("Depends", "Param"))):
        return parameter.default
    return _annotated_marker(parameter.annotation, *kinds)


def _annotated_marker(annotation: Any, *kinds: str) -> Any:
    classes = _classes("params", *kinds or ("Depends", "Param"))
    metadata = get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()
    return next((marker for marker in reversed(metadata) if isinstance(marker, classes)), None)


def _has_other_handle(roles: Roles) -> bool:
    """Return whether the parameters after a dependency are clearly a handle and a payload."""
    if roles.handle is None or roles.payload is None or not is_required(roles.payload):
        return False
    return roles.handle.annotation is Any or not is_scalar(roles.handle.annotation)


def _hidden_function(function: Function) -> str | None:
    """Return the name of a function with dependencies that was wrapped without `functools.wraps`."""
    wrapper: Callable[..., Any] = inspect.unwrap(function.work)
    if not function.has_var_positional:
        return None
    for cell in getattr(wrapper, "__closure__", None) or ():
        with suppress(ValueError):  # the cell is empty
            inner = cell.cell_contents
            if inspect.isfunction(inner) and any(map(_marker, Function(inner, {}).parameters)):
                return inner.__name__
    return None


def _convert_path(name: str, value: Any, annotation: Any) -> Any:
    """Convert a path parameter that FastAPI has not seen."""
    if annotation is Any or not is_scalar(annotation):
        return value
    from pydantic import TypeAdapter, ValidationError

    try:
        return TypeAdapter(annotation).validate_python(value)
    except ValidationError as error:
        raise HTTPException(422, f"invalid path parameter {name}: {error.errors()[0]['msg']}") from None
