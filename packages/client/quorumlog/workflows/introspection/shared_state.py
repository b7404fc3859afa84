"""Distinguishes a workflow's own objects from shared state, which outlives it and is not recreated on replay.

State is shared if it is reachable from a function's globals or closure, as in `app.seats`.
"""

import gc
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextvars import copy_context
from functools import cached_property, lru_cache
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, Final

from ...values.classes import is_installed, package_of
from .functions import closure_of, globals_of, unwrap

VISITS_MAX: Final = 100_000
"""The limit on objects that `find_shared` visits, since its breadth-first search blocks the event loop."""
ATTRIBUTE_LEVELS: Final = 3
"""The depth to which `SharedObjects.widen` follows attributes, as in `app.shop.catalog.items`."""

_CODE_TYPES: Final = (ModuleType, type, FunctionType)
_FRAME_TYPES: Final = (FrameType, CoroutineType, GeneratorType, AsyncGeneratorType)
_OPAQUE_PACKAGES: Final = frozenset(
    ("quorumlog", "asyncio", "_asyncio", "uvloop", "logging", "unittest", "sqlalchemy")
)
"""Packages that are not searched: their tasks, log records, mocks or sessions refer to workflow locals."""


def _nonlocal_names(workflow: Callable[..., Any] | None, step: Callable[..., Any] | None) -> dict[int, str]:
    """Map the ids of global and closure objects to their variable names.

    This covers both functions' globals, the workflow's closure, and the closures of functions inside it.
    """
    names: dict[int, str] = {}
    of_step, of_workflow = globals_of(step), globals_of(workflow)
    for variables in map(dict.copy, [of_workflow] if of_step is of_workflow else [of_step, of_workflow]):
        names.update(zip(map(id, variables.values()), variables, strict=True))
    functions = [unwrap(workflow)]
    for function in functions:
        for name, value, cell in closure_of(function):
            if id(cell) not in names:
                names[id(cell)] = name
                names.setdefault(id(value), name)
                functions += [value] if type(value) is FunctionType else []
    return names


class SharedObjects:
    """A cheap approximation of the shared state that a step can reach."""

    def __init__(self, workflow: Callable[..., Any] | None, step: Callable[..., Any] | None) -> None:
        self._workflow, self._step = workflow, step
        self._is_wide = False

    @cached_property
    def names(self) -> dict[int, str]:
        """The names of the global and closure objects, by id."""
        return _nonlocal_names(self._workflow, self._step)

    def name_of(self, value: object) -> str | None:
        return self.names.get(id(value))

    @cached_property
    def shared_ids(self) -> set[int]:
        return {*self.names}

    @cached_property
    def packages(self) -> frozenset[str]:
        """The packages that count as the application's, even if it is installed like a library."""
        return frozenset([package_of(globals_of(self._workflow).get("__name__"))])

    def widen(self) -> None:
        """Add the attributes of the shared objects, as in `app.catalog`."""
        if self._is_wide:
            return
        self._is_wide, workflow = True, unwrap(self._workflow)
        level = [
            getattr(workflow, "__self__", None),
            *(value for each in (workflow, self._step) for value in globals_of(each).values()),
        ]
        level += gc.get_referents(*getattr(workflow, "__closure__", None) or ())
        for _ in range(ATTRIBUTE_LEVELS):
            self.shared_ids.update(map(id, level))
            attributes = {id(item): item for value in level for item in self._attribute_values(value)}
            level = [attributes[key] for key in attributes.keys() - self.shared_ids]
        self.shared_ids.update(map(id, level))

    def _attribute_values(self, value: object) -> Iterable[object]:
        kind: Any = type(value)
        if not kind.__dictoffset__ or issubclass(kind, type | FunctionType) or _may_reference_locals(kind):
            return ()
        try:
            attributes = object.__getattribute__(value, "__dict__")
        except Exception:  # a proxy whose target is missing
            return ()
        is_skipped = kind is ModuleType and is_library(attributes.get("__name__"), self.packages)
        return () if is_skipped else [*attributes.values()]


def other_roots() -> list[object]:
    """Return other possible roots of shared state: context variables and all application modules."""
    modules = (module for name, module in sys.modules.copy().items() if not is_installed(name))
    return [*copy_context().values(), *modules]


def is_library(module: object, own_packages: Collection[str]) -> bool:
    """Return whether a module is installed and not in one of the application's `own_packages`."""
    return package_of(module) not in own_packages and is_installed(str(module))


def find_shared(
    ids: Iterable[int], workflows: Iterable[object], steps: Iterable[object], visits_max: int = VISITS_MAX
) -> set[int]:
    """Return the subset of `ids` that belongs to shared state. This is too slow to run for every step.

    A step's globals are searched but its closure is not, since that holds the workflow's local variables.
    """
    modules = [*map(globals_of, (*workflows, *steps))]
    own_packages = {package_of(namespace.get("__name__")) for namespace in modules}
    wanted, visited = set(ids), set[int]()
    data, code = deque[object]((*workflows, *modules)), deque[object]()  # code is searched last
    missing = set(wanted)
    while missing and (data or code) and len(visited) < visits_max:
        value = data.popleft() if data else code.popleft()
        if id(value) not in visited:
            visited.add(id(value))
            referents = _referents(value, own_packages)
            missing.difference_update(map(id, referents))
            for referent in filter(gc.is_tracked, referents):
                (code if issubclass(type(referent), _CODE_TYPES) else data).append(referent)
    return wanted - missing


def _referents(value: object, own_packages: set[str]) -> list[object]:
    """Return the objects that `value` references, except local variables and third-party code."""
    kind: Any = type(value)
    if not issubclass(kind, _CODE_TYPES):
        return [] if _may_reference_locals(kind) else gc.get_referents(value)
    module = (
        vars(value).get("__name__") if issubclass(kind, ModuleType) else getattr(value, "__module__", None)
    )
    return [] if is_library(module, own_packages) else gc.get_referents(value)


@lru_cache(maxsize=4_096)
def _may_reference_locals(kind: type) -> bool:
    return kind in _FRAME_TYPES or package_of(kind.__module__) in _OPAQUE_PACKAGES
