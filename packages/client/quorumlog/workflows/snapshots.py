"""Records the contents of the objects that a step gets, to notice changes and to restore them for its undo.

Only *data* is recorded: containers, dataclasses and pydantic models. Global variables are not.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import lru_cache, partial
from math import inf
from numbers import Number
from operator import is_
from pathlib import PurePath
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final, Literal, NamedTuple, cast
from uuid import UUID

from .sharing import package_of

SCALARS: Final = frozenset((str, int, float, bool, bytes, type(None)))

_IMMUTABLE: Final = (
    str,
    bytes,
    Number,
    date,
    time,
    timedelta,
    tzinfo,
    UUID,
    Enum,
    PurePath,
    range,
    frozenset,
)
_CONTAINERS: Final = (list, dict, set, bytearray, tuple)
CALLABLES: Final = (FunctionType, MethodType, BuiltinMethodType, partial, CellType)
_MODEL_SLOTS: Final = ("__pydantic_private__", "__pydantic_extra__", "__pydantic_fields_set__")


class _Record(NamedTuple):
    value: Any
    parts: Sequence[Any]
    """What it contained."""

    @property
    def has_changed(self) -> bool:
        parts = _parts(self.value)
        return len(parts) != len(self.parts) or not all(map(is_, parts, self.parts))


class Snapshot:
    """The contents of the data in some values, at one time. Nothing is copied unless it is restored."""

    def __init__(
        self,
        values: Sequence[Any],
        skipped: Callable[[], set[int]],
        *,
        closures: bool = False,
        parts_max: float = inf,
    ) -> None:
        """`skipped` returns the ids to leave out. With `closures`, what a callable is bound to counts too."""
        self._values, self._skipped = values, skipped
        self._records: dict[int, _Record] = {}
        self.opaque: dict[int, object] = {}
        """The objects that may change unnoticed, such as clients, by their ids."""
        self.is_complete = True
        """False if the values have over `parts_max` parts."""
        self._record(values, closures, parts_max)

    def _record(self, values: Iterable[Any], closures: bool, parts_max: float) -> None:
        pending, skipped = [*values], None
        while pending:
            value = pending.pop()
            kind = _kind(cast("type", type(value)))
            if kind == "constant" or id(value) in self._records or (kind == "callable" and not closures):
                continue
            skipped = self._skipped() if skipped is None else skipped
            if id(value) in skipped:
                continue
            if kind == "opaque":
                self.opaque[id(value)] = value
                continue
            parts = _parts(value)
            self._records[id(value)] = _Record(value, parts)
            if (parts_max := parts_max - len(parts)) < 0:
                self.is_complete = False
                return
            pending += [part for part in parts if type(part) not in SCALARS]

    @property
    def has_changed(self) -> bool:
        return any(record.has_changed for record in self._records.values())

    def update(self) -> bool:
        """Take over what the step has added or replaced, such as an id, and return whether there was any.

        A batch that it has drained stays.
        """
        has_changed = False
        for key, record in [*self._records.items()]:
            if record.has_changed and len(parts := _parts(record.value)) >= len(record.parts):
                self._records[key], has_changed = _Record(record.value, parts), True
                self._record(parts, closures=False, parts_max=inf)
        return has_changed

    def restore(self, shared_among: Callable[[set[int]], set[int]]) -> Sequence[Any]:
        """Return the values, with a copy in place of each object that has changed and is not shared state."""
        stale = self._stale()
        if not stale:
            return self._values
        stale -= shared_among(stale)
        copies: dict[int, Any] = {}

        def restored(value: Any) -> Any:
            key = id(value)
            if key in stale and key not in copies:
                parts = map(restored, self._records[key].parts)
                if isinstance(value, tuple):
                    copies[key] = tuple.__new__(type(value), parts)
                else:
                    copies[key] = copy.copy(value)  # before its parts, which may refer to it
                    _fill(copies[key], [*parts])
            return copies.get(key, value)

        return [*map(restored, self._values)]

    def _stale(self) -> set[int]:
        """Return the ids of the objects that have changed, and of those that contain them."""
        pending = [key for key, record in self._records.items() if record.has_changed]
        containers = defaultdict(list)
        for key, record in self._records.items():
            for part in record.parts:
                containers[id(part)].append(key)
        stale = set()
        while pending:
            stale.add(key := pending.pop())
            pending += containers.pop(key, ())
        return stale


def are_constant(function: Callable[..., Any], arguments: Iterable[Any]) -> bool:
    """Return True if a call plainly reaches nothing that a snapshot would record."""
    return isinstance(function, FunctionType) and SCALARS.issuperset(
        map(type, (*bound_to(function), *arguments))
    )


@lru_cache(maxsize=1_024)
def _kind(kind: type) -> Literal["constant", "data", "callable", "opaque"]:
    if kind in SCALARS or issubclass(kind, (*_IMMUTABLE, type, ModuleType)):
        return "constant"
    if issubclass(kind, _CONTAINERS) or dataclasses.is_dataclass(kind) or hasattr(kind, _MODEL_SLOTS[-1]):
        return "data"
    if issubclass(kind, CALLABLES):
        return "callable"
    return "constant" if package_of(kind.__module__) == "quorumlog" else "opaque"


def _parts(value: Any) -> Sequence[Any]:
    """Return what an object contains. For a dict or for attributes, the keys come before the values."""
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, _CONTAINERS):
        return bytes(value) if isinstance(value, bytearray) else [*value]
    if isinstance(value, CALLABLES):
        return bound_to(value)
    slots = (
        [field.name for field in dataclasses.fields(value)]
        if dataclasses.is_dataclass(value)
        else _MODEL_SLOTS
    )
    attributes = {name: getattr(value, name, None) for name in slots}
    attributes.update(getattr(value, "__dict__", ()))
    return [*attributes, *attributes.values()]


def bound_to(function: Any) -> Sequence[Any]:
    """Return what a callable, or a cell of its closure, gives it access to."""
    if isinstance(function, FunctionType):
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        return [*(function.__closure__ or ()), *defaults]
    if isinstance(function, partial):
        return [function.func, *function.args, *function.keywords.values()]
    if isinstance(function, CellType):
        with suppress(ValueError):  # an empty one
            return [function.cell_contents]
        return []
    return [function.__self__, getattr(function, "__func__", None)]


def _fill(value: Any, parts: list[Any]) -> None:
    """The inverse of `_parts`, for mutable data."""
    items = zip(parts, parts[len(parts) // 2 :], strict=False)
    if isinstance(value, list | bytearray):
        value[:] = parts
    elif isinstance(value, set):
        value.clear()
        value.update(parts)
    elif isinstance(value, dict):
        value.clear()
        for key, item in items:
            value[key] = item
    else:
        getattr(value, "__dict__", {}).clear()
        for name, item in items:
            object.__setattr__(value, name, item)
