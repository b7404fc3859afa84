"""Restores pydantic models from stored JSON, according to the annotations of a function."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from ..values import validator


class HasFunction:
    """The base class of workflows, whose methods return the result of their `function`."""

    function: Callable[..., Any]


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    owner = getattr(function, "__self__", None)
    if isinstance(owner, HasFunction):  # a step runs another workflow
        function = owner.function
    try:
        return inspect.signature(function, eval_str=True)
    except (NameError, TypeError, ValueError):  # it has no annotations, or none that exist at run time
        return None


def restored(function: Callable[..., Any], result: Any) -> Any:
    """Convert a stored result to the function's return type, if that involves a pydantic model."""
    signature = _signature(function)
    validate = validator(signature.return_annotation) if signature else None
    return validate(result) if validate and result is not None else result


def restored_arguments(
    function: Callable[..., Any], positional: list[Any], named: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Convert the stored arguments of a workflow, those after `run`, to their annotated pydantic models."""
    signature = _signature(function)
    if signature is None:
        return positional, named
    parameters = [*signature.parameters.values()][1:]
    for place, (parameter, value) in enumerate(zip(parameters, positional, strict=False)):
        if validate := validator(parameter.annotation):
            positional[place] = validate(value)
    for name, value in named.items():
        if name in signature.parameters and (validate := validator(signature.parameters[name].annotation)):
            named[name] = validate(value)
    return positional, named
