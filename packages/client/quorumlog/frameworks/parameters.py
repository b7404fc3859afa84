"""Binding of arguments to the parameters of a participant's function.

    @app.post("/shops/<shop>/take")
    @flask_participant(connect)
    def take(cursor, shop, count, unit="kg"): ...

The framework supplies some parameters by name, such as the path parameter `shop`. The first remaining one
receives the database handle, and the second the payload. The others keep their defaults, which callers cannot
override. The decorator cannot see the route, so binding happens per request.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from inspect import Parameter
from pathlib import PurePath
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin
from uuid import UUID

from ..values import parameter_types, resolve_annotation, signature_of

_SCALARS: Final = (str, int, float, Decimal, UUID, date, time, timedelta, Enum, PurePath, NoneType)
_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class Roles(NamedTuple):
    """The parameters that the framework does not supply by name."""

    handle: Parameter | None
    payload: Parameter | None
    others: list[Parameter]


class Function:
    def __init__(self, work: Callable[..., Any], local_names: Mapping[str, Any]) -> None:
        """Inspect `work`, whose annotations may use the variables in `local_names`."""
        self.work = work
        self.name = getattr(work, "__name__", type(work).__name__)
        parameters = signature_of(work).parameters.values()
        self.parameters = [
            param.replace(annotation=_resolve(work, param.annotation, local_names))
            for param in parameters
            if param.kind not in _VARIADIC
        ]
        """The named parameters. A missing annotation becomes Any, and an unresolvable one a string."""
        self.has_var_positional = any(param.kind is param.VAR_POSITIONAL for param in parameters)
        self.has_var_keyword = any(param.kind is param.VAR_KEYWORD for param in parameters)

    def roles(self, supplied: Collection[str], path: Collection[str] = ()) -> Roles:
        """Assign roles to the parameters that are neither `supplied` nor route `path` parameters."""
        unbound = [param for param in self.parameters if param.name not in supplied]
        has_extra_required = sum(map(is_required, unbound)) > 2
        unbound = [
            param
            for position, param in enumerate(unbound)
            if param.name not in path or not (has_extra_required or _may_come_from_path(param, position))
        ]
        first = [param for param in unbound if param.kind is not param.KEYWORD_ONLY or is_required(param)][:2]
        handle, payload, *_ = *first, None, None
        return Roles(
            handle, payload, [param for param in unbound if param is not handle and param is not payload]
        )

    def type_of(self, parameter: Parameter) -> Any:
        """Return a parameter's annotation, even if its names were defined after the function."""
        is_resolved = not isinstance(parameter.annotation, str)
        return parameter.annotation if is_resolved else parameter_types(self.work)[parameter.name]

    def call(self, roles: Roles, handle: Any, payload: Any, named: Mapping[str, Any]) -> Any:
        """Call the function. The handle and payload are positional where possible, as decorators expect."""
        supplied = [(roles.handle, handle), (roles.payload, payload)]
        bound = {parameter.name: value for parameter, value in supplied if parameter is not None}
        keywords = {**named, **bound}
        positional = []
        for param in self.parameters:
            is_positional = (
                param.kind is param.POSITIONAL_ONLY or self.has_var_positional or param.name in bound
            )
            if param.kind is param.KEYWORD_ONLY or param.name not in keywords or not is_positional:
                break
            positional.append(keywords.pop(param.name))
        if self.has_var_positional:
            positional += (value for parameter, value in supplied if parameter is None)
        return self.work(*positional, **keywords)

    def bind(
        self, path: Mapping[str, Any], unnamed: Sequence[Any] = (), request: Any = None
    ) -> tuple[Roles, dict[str, Any]]:
        """Return the parameter roles, and the arguments that the framework supplies.

        Args:
            path: The view's keyword arguments: path parameters, and any added by outer decorators.
            unnamed: The view's positional arguments, such as the unnamed groups of a regular expression.
            request: The framework's request, unless it is a global.
        """
        named = {}
        if request is not None:
            kind = type(request)
            named = {param.name: request for param in self.parameters if self._is_request(param, kind)}
        roles = self.roles(named, path)
        named |= {name: path[name] for name in self.from_path(roles, path)}
        missing = [param.name for param in roles.others if is_required(param)]
        if request is not None and "request" in missing:
            missing.remove("request")
            named["request"] = request
        return roles, named | dict(zip(missing, unnamed, strict=False))

    def from_path(self, roles: Roles, path: Collection[str]) -> list[str]:
        """Return the names of the path parameters that the function takes."""
        taken = {param.name for param in (roles.handle, roles.payload) if param is not None}
        declared = {param.name for param in self.parameters}
        return [name for name in path if name not in taken and (name in declared or self.has_var_keyword)]

    def _is_request(self, parameter: Parameter, kind: type) -> bool:
        if parameter.name == "request" and parameter is self.parameters[0]:
            return True
        return parameter.annotation is not object and parameter.annotation in kind.__mro__


def is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty


def is_scalar(annotation: Any) -> bool:
    """Return whether a value with this annotation can be a component of a URL."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return is_scalar(arguments[0])
    if origin is Union:
        return all(map(is_scalar, arguments))
    if hasattr(annotation, "__supertype__"):  # a NewType
        return is_scalar(annotation.__supertype__)
    is_class = origin is None and isinstance(annotation, type)
    return annotation is Any or origin is Literal or (is_class and issubclass(annotation, _SCALARS))


def _may_come_from_path(parameter: Parameter, position: int) -> bool:
    """Return False for a handle or payload that just shares a path parameter's name, e.g. `order: Order`."""
    if position == 0:
        return parameter.annotation is not Any and is_scalar(parameter.annotation)
    return position > 1 or isinstance(parameter.annotation, str) or is_scalar(parameter.annotation)


def _resolve(work: Callable[..., Any], annotation: Any, local_names: Mapping[str, Any]) -> Any:
    hint = resolve_annotation(work, annotation, local_names)
    try:
        return hint.__value__ if type(hint).__name__ == "TypeAliasType" else hint
    except AttributeError, NameError, TypeError:  # the alias names what only type checkers know
        return str(annotation)
