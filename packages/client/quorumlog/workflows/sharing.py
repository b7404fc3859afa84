"""Tells a workflow's own objects from shared state, which outlives it and is not created again by a replay.

State is shared if a function's global variables or its closure lead to it, as in `app.seats`.
"""

from __future__ import annotations

import gc
import inspect
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, Final

VISITS_MAX: Final = 100_000
"""Objects that one search looks at, nearest first. It blocks the event loop meanwhile."""

_FRAMES: Final = (FrameType, CoroutineType, GeneratorType, AsyncGeneratorType)
_HOLDING_LOCALS: Final = frozenset(("quorumlog", "asyncio", "_asyncio", "uvloop", "logging", "unittest"))
"""The objects of these packages refer to a workflow's own: in tasks, log records or the calls of a mock."""
_INSTALLED: Final = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def package_of(module: object) -> str:
    """Return the top-level package in the name of a module."""
    return str(module).partition(".")[0]


def nonlocal_ids(workflow: Callable[..., Any] | None, step: Callable[..., Any]) -> set[int]:
    """Return the ids of the workflow's closure, and of the global variables of its module and the step's."""
    found = {*map(id, _globals(workflow).values()), *map(id, _globals(step).values())}
    for cell in getattr(_unwrap(workflow), "__closure__", None) or ():
        with suppress(ValueError):  # an empty one
            found |= {id(cell), id(cell.cell_contents)}
    return found


def shared_among(ids: Iterable[int], workflows: Iterable[object], steps: Iterable[object]) -> set[int]:
    """Return the ids of those objects that are shared state. This is too slow to do for every step.

    Of a step, only the module counts, since its closure has the workflow's local variables.
    """
    modules = [*map(_globals, (*workflows, *steps))]
    own = {package_of(each.get("__name__")) for each in modules}
    wanted, visited = set(ids), set[int]()
    pending = deque[object]((*workflows, *modules))
    missing = set(wanted)
    while pending and missing and len(visited) < VISITS_MAX:
        value = pending.popleft()
        if id(value) not in visited:
            visited.add(id(value))
            referents = _referents(value, own)
            missing.difference_update(map(id, referents))
            pending.extend(filter(gc.is_tracked, referents))
    return wanted - missing


def _referents(value: object, own: set[str]) -> list[object]:
    """Return what an object refers to, apart from local variables and the code of other projects."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        module = vars(value).get("__name__")
    elif issubclass(kind, type | FunctionType):
        module = getattr(value, "__module__", None)
    else:
        is_skipped = kind in _FRAMES or package_of(kind.__module__) in _HOLDING_LOCALS
        return [] if is_skipped else gc.get_referents(value)
    if package_of(module) not in own and _is_installed(str(module)):
        return []
    return gc.get_referents(value)


@cache
def _is_installed(module: str) -> bool:
    if package_of(module) in sys.stdlib_module_names or package_of(module) == "quorumlog":
        return True
    return str(getattr(sys.modules.get(module), "__file__", "")).startswith(_INSTALLED)


def _unwrap(function: Any) -> Any:
    return inspect.unwrap(function) if hasattr(function, "__wrapped__") else function


def _globals(function: object) -> dict[str, Any]:
    return getattr(_unwrap(function), "__globals__", {})
