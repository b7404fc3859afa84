"""Inspects function objects: their closures, their defaults, and the names and literals in their code."""

import inspect
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial, reduce
from types import CellType, CodeType, FunctionType
from typing import Any


def unwrap(function: Any) -> Any:
    return inspect.unwrap(function) if hasattr(function, "__wrapped__") else function


def globals_of(function: object) -> dict[str, Any]:
    return getattr(unwrap(function), "__globals__", {})


def closure_of(function: Any) -> Iterator[tuple[str, Any, CellType]]:
    """Yield the name, value and cell of each bound variable in a closure."""
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        try:
            value = cell.cell_contents
        except ValueError:
            continue
        yield function.__code__.co_freevars[index], value, cell


def positional_defaults(function: Any) -> Iterator[tuple[str, Any]]:
    """Return the names and defaults of the positional parameters, as in `lambda x=x: ...`, last first."""
    code = function.__code__
    names = code.co_varnames[: code.co_argcount]
    return zip(reversed(names), reversed(function.__defaults__ or ()), strict=False)


def bound_objects(function: Any) -> Sequence[Any]:
    """Return the objects that a callable or a closure cell gives access to."""
    if isinstance(function, FunctionType):
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        return [*(function.__closure__ or ()), *defaults]
    if isinstance(function, partial):
        return [function.func, *function.args, *function.keywords.values()]
    if isinstance(function, CellType):
        with suppress(ValueError):  # the cell is empty
            return [function.cell_contents]
        return []
    return [function.__self__, getattr(function, "__func__", None)]


def one_of_each_definition[Function](functions: Iterable[Function]) -> Iterable[Function]:
    """Return only one of the functions that share their code, as the lambdas of a comprehension do."""
    return {
        id(each.__code__ if isinstance(each, FunctionType) else each): each for each in functions
    }.values()


def referenced_names(function: Any) -> tuple[str, ...]:
    """Return the global variables and attributes that a function uses."""
    names: tuple[str, ...] = function.__code__.co_names
    return names


def uses_only_literals(function: FunctionType) -> bool:
    """Return whether a function is like `lambda: ["mail"]`, which cannot read or change any state."""
    code = function.__code__
    return not (code.co_names or code.co_freevars or code.co_argcount)


def literals_in(function: object) -> frozenset[str]:
    return _literals(getattr(unwrap(function), "__code__", None))


@lru_cache(1_024)
def _literals(code: CodeType | None) -> frozenset[str]:
    pending: list[object] = [code]
    for value in pending:
        pending += value.co_consts if isinstance(value, CodeType) else ()
        pending += value if isinstance(value, tuple | frozenset) else ()
    return frozenset(str(value) for value in pending if isinstance(value, str | int))


def look_up(origin: str) -> object:
    """Return the function or class at an origin, if its module is loaded. This imports nothing."""
    module, _, path = origin.partition(":")
    return reduce(lambda owner, name: getattr(owner, name, None), path.split("."), sys.modules.get(module))
