"""Copies the arguments of a step, so that its compensation gets the values that the step got."""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from ..values import is_model

_CONTAINERS: Final = (list, dict, set, bytearray, tuple)


def snapshot(
    arguments: Sequence[Any], workflow: Callable[..., Any] | None, step: Callable[..., Any]
) -> Sequence[Any]:
    """Return a deep copy of the data in `arguments`: containers, dataclasses and pydantic models.

    Other objects, such as clients, stay the same ones. So does state that outlives the workflow: what its
    function has from its closure, and the global variables of its module and of the step's.
    """
    if not any(map(_is_data, arguments)):
        return arguments
    kept = {id(value): value for value in (*_globals(workflow), *_globals(step), *_closure(workflow))}
    visited = set(kept)
    pending = [*arguments]
    while pending:
        value = pending.pop()
        if id(value) not in visited:
            visited.add(id(value))
            if _is_data(value):
                pending += _parts(value)
            else:
                kept[id(value)] = value
    return copy.deepcopy(tuple(arguments), kept)


def _is_data(value: Any) -> bool:
    is_dataclass = dataclasses.is_dataclass(value) and not isinstance(value, type)
    return isinstance(value, _CONTAINERS) or is_dataclass or is_model(value)


def _parts(value: Any) -> Sequence[Any]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, _CONTAINERS):
        return [*value]
    if hasattr(value, "__dict__"):
        return [*vars(value).values(), *(getattr(value, "__pydantic_private__", None) or {}).values()]
    return [getattr(value, field.name, None) for field in dataclasses.fields(value)]


def _globals(function: Any) -> list[Any]:
    return [*getattr(inspect.unwrap(function), "__globals__", {}).values()]


def _closure(function: Any) -> Iterator[Any]:
    for cell in getattr(inspect.unwrap(function), "__closure__", None) or ():
        with suppress(ValueError):  # an empty one
            yield cell.cell_contents
