"""Serializes a reference to a function and what it uses, so that the second process of `check` can load it.

The other process imports the function's module and looks it up there. A lambda or nested function has no
module-level name, so it is identified by its source location.
"""

import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

type Serialized = dict[str, Any]
"""The JSON-compatible form of an object."""

MAIN: Final = "__main__"
MULTIPROCESSING_MAIN: Final = "__mp_main__"
"""The name under which `multiprocessing` imports the main module in a child process."""


_COLLECTIONS: Final = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


class NotSerializable(Exception):
    """Another process could not load the object that the message names."""


class AbortImport(BaseException):
    """Aborts the import of a program that is about to start running. `except Exception` does not catch it."""


def serialize(value: Any) -> Serialized:
    """Serialize a reference to a function, class or module, or a plain value, for another process.
    Raises NotSerializable."""
    if value is None or isinstance(value, str | int | float | bool):
        return {"value": value}
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    if type(value) in _COLLECTIONS.values():
        return {"collection": type(value).__name__, "members": [serialize(member) for member in value]}
    if type(value) is dict:
        return {"dict": [[serialize(key), serialize(member)] for key, member in value.items()]}
    if isinstance(value, ModuleType):
        return {"module": _serialize_module(value.__name__)}
    if isinstance(value, MethodType):
        return {"method": value.__name__, "of": serialize(value.__self__)}
    if isinstance(value, partial):
        return {
            "partial": serialize(value.func),
            "members": serialize(value.args),
            "keywords": serialize(value.keywords),
        }
    if isinstance(value, type | FunctionType | BuiltinFunctionType):
        module = _serialize_module(value.__module__)
        if _attribute(sys.modules[value.__module__], value.__qualname__) is value:
            return {"module": module, "attribute": value.__qualname__}
        if isinstance(value, FunctionType):
            return {"module": module, **_serialize_code(value)}
    if isinstance(value, type | FunctionType):
        raise NotSerializable(f"{value.__qualname__} is not defined at module level")
    if type(value).__module__ in sys.builtin_module_names or not hasattr(value, "__dict__"):
        raise NotSerializable(f"it uses an object of type {type(value).__name__}")
    return {"object": serialize(type(value)), "attributes": serialize(vars(value))}


def _serialize_module(module: str) -> list[str]:
    loaded = sys.modules.get(module)
    file = "" if module in sys.builtin_module_names else getattr(loaded, "__file__", None)
    if loaded is None or file is None:
        raise NotSerializable(f"module {module} has no file")
    spec = loaded.__spec__
    return [spec.name if module == MAIN and spec is not None else module, file]


def _serialize_code(function: FunctionType) -> Serialized:
    code = function.__code__
    cells = [cell.cell_contents for cell in function.__closure__ or ()]
    return {
        "code": _location(code),
        "columns": _source_positions(code),
        "cells": [serialize(value) for value in cells],
        "defaults": [serialize(value) for value in function.__defaults__ or ()],
        "keywords": {key: serialize(value) for key, value in (function.__kwdefaults__ or {}).items()},
    }


def _location(code: CodeType) -> list[object]:
    return [code.co_qualname, code.co_firstlineno]


def _source_positions(code: CodeType) -> list[list[int | None]]:
    """Return the source positions, which distinguish functions that start on the same line."""
    return [list(position) for position in code.co_positions()]


def deserialize(serialized: Serialized) -> Any:
    """Load a serialized object. Raises NotSerializable, or any error from importing its module."""
    match serialized:
        case {"value": value}:
            return value
        case {"bytes": value}:
            return bytes.fromhex(value)
        case {"collection": kind, "members": members}:
            return _COLLECTIONS[kind](map(deserialize, members))
        case {"dict": members}:
            return {deserialize(key): deserialize(member) for key, member in members}
        case {"method": method, "of": owner}:
            return getattr(deserialize(owner), method)
        case {"partial": function, "members": members, "keywords": keywords}:
            return partial(deserialize(function), *deserialize(members), **deserialize(keywords))
        case {"object": kind, "attributes": attributes}:
            kind = deserialize(kind)
            instance = kind.__new__(kind)
            vars(instance).update(deserialize(attributes))
            return instance
    module = _import(*serialized["module"])
    if "attribute" in serialized:
        attribute = _attribute(module, serialized["attribute"])
        if attribute is None:
            raise NotSerializable(f"{serialized['attribute']} is not in {module.__name__}")
        return attribute
    return _find_code(serialized, module) if "code" in serialized else module


def _find_code(serialized: Serialized, module: ModuleType) -> FunctionType:
    module_code = SourceFileLoader(*serialized["module"]).get_code(serialized["module"][0])
    codes = (
        [code for code in _walk_code(module_code) if _location(code) == serialized["code"]]
        if module_code
        else []
    )
    exact = [code for code in codes if _source_positions(code) == serialized["columns"]]
    if not exact and len(codes) != 1:
        raise NotSerializable(f"{serialized['code'][0]} was not found in {module.__name__}")
    cells = tuple(CellType(deserialize(value)) for value in serialized["cells"])
    defaults = tuple(deserialize(value) for value in serialized["defaults"])
    function = FunctionType((exact or codes)[0], vars(module), None, defaults, cells)
    function.__kwdefaults__ = {key: deserialize(value) for key, value in serialized["keywords"].items()}
    return function


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield all functions of a module, including nested functions."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _walk_code(constant)


def _attribute(module: ModuleType, path: str) -> object:
    value: object = module
    for part in path.split("."):
        value = getattr(value, part, None)
    return value


def _import(module: str, file: str) -> ModuleType:
    spec = None
    if module == MAIN:
        module = MULTIPROCESSING_MAIN
    else:
        with suppress(ImportError, ValueError):
            spec = find_spec(module)
    if spec is None:
        spec = spec_from_file_location(module, file)
    if spec is None or spec.loader is None:
        raise NotSerializable(f"{file} cannot be imported")
    if module not in sys.modules:
        sys.modules[module] = module_from_spec(spec)
        with suppress(AbortImport):
            spec.loader.exec_module(sys.modules[module])
    return sys.modules[module]
