"""Serializes a reference to a function and what it uses, so that the second process of `check` can load it.

The other process imports the function's module and looks it up there. A lambda, or a function within a
function, has no name of its own in the module: it is recognized by its location in the source.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, TypeAlias

Named: TypeAlias = dict[str, Any]
"""What JSON can carry."""

MAIN: Final = "__main__"
MAIN_ELSEWHERE: Final = "__mp_main__"
"""As `multiprocessing` calls the main program in its other processes."""


_COLLECTIONS: Final = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


class CannotBeNamed(Exception):
    """Another process could not find the object. The message says which one."""


class EnoughImported(BaseException):
    """Ends the import of a program that would begin its work now. No `except Exception` holds it up."""


def name(value: Any) -> Named:
    """Return what `find` needs to get the same function, class, module or plain value in another process.
    Raises CannotBeNamed."""
    if value is None or isinstance(value, str | int | float | bool):
        return {"value": value}
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    if type(value) in _COLLECTIONS.values():
        return {"collection": type(value).__name__, "members": [name(member) for member in value]}
    if type(value) is dict:
        return {"dict": [[name(key), name(member)] for key, member in value.items()]}
    if isinstance(value, ModuleType):
        return {"module": _name_module(value.__name__)}
    if isinstance(value, MethodType):
        return {"method": value.__name__, "of": name(value.__self__)}
    if isinstance(value, partial):
        return {"partial": name(value.func), "members": name(value.args), "keywords": name(value.keywords)}
    if isinstance(value, type | FunctionType | BuiltinFunctionType):
        module = _name_module(value.__module__)
        if _attribute(sys.modules[value.__module__], value.__qualname__) is value:
            return {"module": module, "attribute": value.__qualname__}
        if isinstance(value, FunctionType):
            return {"module": module, **_name_code(value)}
    if isinstance(value, type | FunctionType):
        raise CannotBeNamed(f"{value.__qualname__} is not defined at module level")
    if type(value).__module__ in sys.builtin_module_names or not hasattr(value, "__dict__"):
        raise CannotBeNamed(f"it uses an object of type {type(value).__name__}")
    return {"object": name(type(value)), "attributes": name(vars(value))}


def _name_module(module: str) -> list[str]:
    found = sys.modules.get(module)
    file = "" if module in sys.builtin_module_names else getattr(found, "__file__", None)
    if found is None or file is None:
        raise CannotBeNamed(f"the module {module} has no file")
    spec = found.__spec__
    return [spec.name if module == MAIN and spec is not None else module, file]


def _name_code(function: FunctionType) -> Named:
    code = function.__code__
    cells = [cell.cell_contents for cell in function.__closure__ or ()]
    return {
        "code": _place(code),
        "columns": _columns(code),
        "cells": [name(value) for value in cells],
        "defaults": [name(value) for value in function.__defaults__ or ()],
        "keywords": {key: name(value) for key, value in (function.__kwdefaults__ or {}).items()},
    }


def _place(code: CodeType) -> list[object]:
    return [code.co_qualname, code.co_firstlineno]


def _columns(code: CodeType) -> list[list[int | None]]:
    """Tells apart what begins in the same line."""
    return [list(position) for position in code.co_positions()]


def find(named: Named) -> Any:
    """Return what `name` was given. Raises CannotBeNamed, and whatever the import of its module raises."""
    match named:
        case {"value": value}:
            return value
        case {"bytes": value}:
            return bytes.fromhex(value)
        case {"collection": kind, "members": members}:
            return _COLLECTIONS[kind](map(find, members))
        case {"dict": members}:
            return {find(key): find(member) for key, member in members}
        case {"method": method, "of": owner}:
            return getattr(find(owner), method)
        case {"partial": function, "members": members, "keywords": keywords}:
            return partial(find(function), *find(members), **find(keywords))
        case {"object": kind, "attributes": attributes}:
            kind = find(kind)
            made = kind.__new__(kind)
            vars(made).update(find(attributes))
            return made
    module = _import(*named["module"])
    if "attribute" in named:
        found = _attribute(module, named["attribute"])
        if found is None:
            raise CannotBeNamed(f"{named['attribute']} is not in {module.__name__}")
        return found
    return _find_code(named, module) if "code" in named else module


def _find_code(named: Named, module: ModuleType) -> FunctionType:
    whole = SourceFileLoader(*named["module"]).get_code(named["module"][0])
    codes = [code for code in _codes(whole) if _place(code) == named["code"]] if whole else []
    same = [code for code in codes if _columns(code) == named["columns"]]
    if not same and len(codes) != 1:
        raise CannotBeNamed(f"{named['code'][0]} is not found in {module.__name__}")
    cells = tuple(CellType(find(value)) for value in named["cells"])
    defaults = tuple(find(value) for value in named["defaults"])
    function = FunctionType((same or codes)[0], vars(module), None, defaults, cells)
    function.__kwdefaults__ = {key: find(value) for key, value in named["keywords"].items()}
    return function


def _codes(code: CodeType) -> Iterator[CodeType]:
    """Yield all functions of a module, also those within others."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes(constant)


def _attribute(module: ModuleType, path: str) -> object:
    found: object = module
    for part in path.split("."):
        found = getattr(found, part, None)
    return found


def _import(module: str, file: str) -> ModuleType:
    spec = None
    if module == MAIN:
        module = MAIN_ELSEWHERE
    else:
        with suppress(ImportError, ValueError):
            spec = find_spec(module)
    if spec is None:
        spec = spec_from_file_location(module, file)
    if spec is None or spec.loader is None:
        raise CannotBeNamed(f"{file} cannot be imported")
    if module not in sys.modules:
        sys.modules[module] = module_from_spec(spec)
        with suppress(EnoughImported):
            spec.loader.exec_module(sys.modules[module])
    return sys.modules[module]
