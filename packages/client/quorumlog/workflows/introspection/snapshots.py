"""Records the contents of the objects passed to a step, to detect changes and to restore them for its undo.

An argument may contain many thousands of objects, so objects of the same class are read together, using only
built-in functions. A large container has a snapshot of its own, which all steps share while it is unchanged.
"""

import copy
import dataclasses
import gc
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import cached_property, lru_cache, partial
from inspect import getattr_static
from itertools import chain, compress, islice, repeat
from numbers import Number
from operator import attrgetter, is_
from pathlib import PurePath
from types import BuiltinMethodType, CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from ...values.classes import package_of
from .functions import bound_objects
from .shared_state import SharedObjects, is_library

SCALARS: Final = frozenset((str, int, float, bool, bytes, type(None)))
CALLABLES: Final = (FunctionType, MethodType, BuiltinMethodType, partial, CellType)
SMALL_PARTS_MAX: Final = 1_000
"""Above this many items and attributes, a snapshot first searches harder for shared state to exclude."""
SMALL_ITEMS_MAX: Final = 16
"""A container with more items is *large*."""
CACHED_MAX: Final = 32
"""The limit on the snapshots of large containers that a workflow keeps for its later steps."""

_CONSTANT: Final = (
    *(str, bytes, Number, date, time, timedelta, tzinfo, UUID, Enum, PurePath, range, frozenset),
    *(type, ModuleType),
)
_CONTAINERS: Final = (list, dict, set, deque, bytearray, tuple)
_NEUTRAL_BASES: Final = frozenset(("builtins", "abc", "typing", "collections", "types"))
"""Packages whose classes have no internal state that changes with use."""
_FIELDS_SET: Final = "__pydantic_fields_set__"
_ORM_STATE: Final = "_sa_instance_state"
_UNSET: Final = object()

type _ClassBatch = tuple[type, Sequence[Any]]


class _SequenceAccessor:
    """Reads and restores the items of lists and sets. Subclasses do so for other containers."""

    def __init__(self, container: Callable[[Any], Any] | None = None) -> None:
        """Create an accessor. `container` returns an object's container, if that is not the object itself."""
        self._get_container = container

    def _containers(self, objects: Sequence[Any]) -> Sequence[Any]:
        return [*map(self._get_container, objects)] if self._get_container else objects

    def read(self, objects: Sequence[Any]) -> list[Any]:
        """Return a record of all objects' contents: in this class, their sizes followed by their items."""
        containers = self._containers(objects)
        items = (
            gc.get_referents(*containers) if type(containers[0]) is set else chain.from_iterable(containers)
        )
        return [*chain(map(len, containers), items)]

    def is_unchanged(self, objects: Sequence[Any], record: list[Any]) -> bool:
        return are_equal(self.read(objects), record)

    def parts(self, record: list[Any], count: int) -> list[Any]:
        """Return the items in the record of `count` objects."""
        return record[count:]

    def split(self, record: list[Any], count: int) -> Iterator[dict[Any, Any]]:
        """Yield the contents of each object, by key or position."""
        items = islice(record, count, None)
        return (dict(enumerate(islice(items, size))) for size in record[:count])

    def write(self, value: Any, contents: dict[Any, Any]) -> None:
        [container] = self._containers([value])
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(contents.values())


class _DictAccessor(_SequenceAccessor):
    def _dicts(self, objects: Sequence[Any]) -> list[Any]:
        containers = self._containers(objects)
        if (kind := type(containers[0])) is dict:
            return [*containers]
        return [*map(dict, map((OrderedDict if issubclass(kind, OrderedDict) else dict).items, containers))]

    def read(self, objects: Sequence[Any]) -> list[Any]:
        return [*map(dict.copy, self._dicts(objects))]

    def is_unchanged(self, objects: Sequence[Any], record: list[Any]) -> bool:
        return are_equal(self._dicts(objects), record)

    def parts(self, record: list[Any], count: int) -> list[Any]:
        return gc.get_referents(*record)

    def split(self, record: list[Any], count: int) -> Iterator[dict[Any, Any]]:
        return iter(record)

    def write(self, value: Any, contents: dict[Any, Any]) -> None:
        [container] = self._containers([value])
        container.clear()
        for key, item in contents.items():
            container[key] = item


class _SlotAccessor(_SequenceAccessor):
    """Reads and restores one attribute."""

    def __init__(self, name: str) -> None:
        self._name = name

    def read(self, objects: Sequence[Any]) -> list[Any]:
        return [*map(getattr, objects, repeat(self._name), repeat(_UNSET))]

    def parts(self, record: list[Any], count: int) -> list[Any]:
        return record

    def split(self, record: list[Any], count: int) -> Iterator[dict[Any, Any]]:
        return ({} if value is _UNSET else {self._name: value} for value in record)

    def write(self, value: Any, contents: dict[Any, Any]) -> None:
        for name, item in contents.items():
            object.__setattr__(value, name, item)


_ATTRIBUTES: Final = _DictAccessor(attrgetter("__dict__"))
_ASSIGNED_FIELDS: Final = _SequenceAccessor(attrgetter(_FIELDS_SET))
"""A pydantic model's assigned fields. They follow its attributes, so they are restored but not compared."""
_IDENTITY: Final = _SequenceAccessor(lambda row: [getattr(row, _ORM_STATE).has_identity])
"""Whether SQLAlchemy has stored an object."""


class _Group(NamedTuple):
    """The contents of objects of one class, as recorded by one accessor."""

    accessor: _SequenceAccessor
    objects: Sequence[Any]
    record: list[Any]

    def contents(self) -> Iterator[tuple[Any, dict[Any, Any]]]:
        return zip(self.objects, self.accessor.split(self.record, len(self.objects)), strict=True)

    def is_identical(self) -> bool:
        """Return whether the objects contain the very same objects as before, and not merely equal ones."""
        accessor, count = self.accessor, len(self.objects)
        now = accessor.read(self.objects)
        is_same = all(map(is_, accessor.parts(now, count), accessor.parts(self.record, count), strict=False))
        return is_same and are_equal(now, self.record)

    def changed(self) -> Iterator[object]:
        if self.accessor is _ASSIGNED_FIELDS or self.accessor.is_unchanged(self.objects, self.record):
            return
        is_set = isinstance(self.objects[0], set)
        now = self.accessor.split(self.accessor.read(self.objects), len(self.objects))
        for (value, before), after in zip(self.contents(), now, strict=True):
            if self.accessor is _ATTRIBUTES:
                for name in _lazy_attributes(value, before.keys() ^ after.keys()):
                    if name in after:
                        del after[name]
                    else:
                        after[name] = before[name]
            if not ({*before.values()} == {*after.values()} if is_set else are_equal(before, after)):
                yield value


class Snapshot:
    """A recursive point-in-time record of the contents of some values, excluding shared state.

    A snapshot records *data*: containers, dataclasses and pydantic models. A deep snapshot also records ORM
    objects, instances of the application's own classes, and the values bound to functions.
    """

    def __init__(
        self,
        values: Sequence[Any],
        shared: SharedObjects,
        cache: SnapshotCache | None = None,
        *,
        is_deep: bool = False,
    ) -> None:
        """Record `values`. With a `cache`, large containers get their snapshots from there."""
        self.values = values
        self._cache, self._is_deep = cache, is_deep
        self._groups: list[_Group] = []
        self.large: list[Snapshot] = []
        """The snapshots of the large containers. The other attributes do not cover those."""
        self.unrecorded: dict[int, object] = {}
        """Other objects encountered, such as clients, by id. Changes to them are not detected."""
        self._excluded: set[int] = set()
        """The ids of the shared objects encountered."""
        if not self._record(shared, SMALL_PARTS_MAX):
            shared.widen()
            self._record(shared, None)

    def _record(self, shared: SharedObjects, parts_max: int | None) -> bool:
        """Record the values level by level. Return False if they have more than `parts_max` new parts."""
        self._groups, self.large, self.unrecorded, self._excluded = [], [], {}, set()
        level, seen, parts = [*_group_by_class(self.values)], {*shared.shared_ids}, 0
        while level:
            next_level = []
            for kind, candidates in level:
                role, objects = _role(kind, shared.packages), _exclude_ids(seen, candidates)
                if objects is not candidates:
                    self._excluded |= shared.shared_ids.intersection(map(id, candidates))
                if role == "opaque" or not (role == "data" or self._is_deep):
                    self.unrecorded.update(zip(map(id, objects), objects, strict=True))
                    continue
                is_container, cache = issubclass(kind, _CONTAINERS), self._cache
                if parts_max is not None:
                    new = [value for value in objects if value not in cache] if cache else objects
                    parts += sum(map(len, new)) if is_container else len(objects)
                    if parts > parts_max:
                        return False
                if cache and is_container and max(map(len, objects), default=0) > SMALL_ITEMS_MAX:
                    large = [value for value in objects if len(value) > SMALL_ITEMS_MAX]
                    self.large += [cache.get(value, shared, is_deep=self._is_deep) for value in large]
                    seen.update(map(id, large))
                    objects = _exclude_ids(seen, objects)
                if inner := self._read(kind, objects):
                    seen.update(map(id, objects))  # leaves cannot be part of a cycle
                    next_level += inner
            level = next_level
        return True

    def _read(self, kind: type, objects: Sequence[Any]) -> list[_ClassBatch]:
        """Record objects of one class, and return their non-constant contents."""
        inner: list[_ClassBatch] = []
        for accessor in _accessors(kind) if objects else ():
            if accessor is not _ASSIGNED_FIELDS:
                self._groups.append(_Group(accessor, objects, record := accessor.read(objects)))
                inner += _group_by_class(accessor.parts(record, len(objects)))
            elif not (self._is_deep or _have_all_fields(kind, objects)):
                self._groups.append(_Group(accessor, objects, accessor.read(objects)))
        return inner

    def changed(self) -> dict[int, object]:
        """Return the objects that have changed, by id."""
        changed = {id(value): value for group in self._groups for value in group.changed()}
        for snapshot in self.large:
            assert self._cache is not None
            changed |= self._cache.unchanging.once(Snapshot.changed, snapshot)
        return changed

    def is_identical(self) -> bool:
        return all(group.is_identical() for group in self._groups)

    def excludes_only(self, shared: SharedObjects) -> bool:
        """Return whether all objects that were left out as shared state still count as that."""
        if not self._excluded <= shared.shared_ids:
            shared.widen()
        return self._excluded <= shared.shared_ids

    @property
    def is_complete(self) -> bool:
        """Whether it has recorded every mutable object that it encountered."""
        return not (self.unrecorded or self._excluded)

    @cached_property
    def ids(self) -> frozenset[int]:
        """The ids of the recorded objects."""
        return frozenset(map(id, chain.from_iterable(group.objects for group in self._groups)))

    @cached_property
    def derived(self) -> dict[Hashable, Any]:
        """A cache for whatever depends only on the recorded contents."""
        return {}

    def _all_groups(self) -> Iterator[_Group]:
        return chain(self._groups, *(snapshot._groups for snapshot in self.large))

    def with_ancestors(self, ids: Iterable[int]) -> set[int]:
        """Return `ids` plus the ids of all objects that directly or indirectly contained them."""
        containers, pending, result = defaultdict(list), [*ids], set()
        for key, parts in self._children_by_id().items():
            for part in parts:
                containers[part].append(key)
        while pending:
            result.add(key := pending.pop())
            pending += containers.pop(key, ())
        return result

    def reachable_via(self, ids: Collection[int]) -> set[int]:
        """Return the subset of `ids` that was reachable from the values via objects in `ids` alone."""
        parts, pending, reached = self._children_by_id(), [*map(id, self.values)], set()
        while pending:
            if (key := pending.pop()) in ids and key not in reached:
                reached.add(key)
                pending += parts[key]
        return reached

    def _children_by_id(self) -> dict[int, list[int]]:
        parts = defaultdict[int, list[int]](list)
        for group in self._all_groups():
            for value, contents in group.contents():
                parts[id(value)] += map(id, contents.values())
        return parts

    def restore(self, find_shared: Callable[[set[int]], set[int]]) -> Sequence[Any]:
        """Return the values, replacing each changed object that is not shared state with a restored copy."""
        if not (changed := self.changed()):
            return self.values
        stale = self.with_ancestors(changed)
        stale -= find_shared(stale)
        recorded, copies = defaultdict[int, dict[_SequenceAccessor, dict[Any, Any]]](dict), dict[int, Any]()
        for group in self._all_groups():
            for value, contents in group.contents():
                if id(value) in stale:
                    recorded[id(value)][group.accessor] = contents

        def restored(value: Any) -> Any:
            key = id(value)
            if key in stale and key not in copies:
                if isinstance(value, tuple):
                    return copies.setdefault(key, tuple.__new__(type(value), map(restored, value)))
                copies[key] = copy.copy(value)  # before its parts, which may refer to it
                for accessor, contents in recorded[key].items():
                    accessor.write(copies[key], {name: restored(item) for name, item in contents.items()})
            return copies.get(key, value)

        return [*map(restored, self.values)]


class Unchanging:
    """A reentrant context manager for a block in which no user code runs, so that one check is enough."""

    def __init__(self) -> None:
        self._depth = 0
        self._results: dict[Hashable, Any] = {}

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._results.clear()

    def once[Result](self, check: Callable[[Snapshot], Result], snapshot: Snapshot) -> Result:
        """Return `check(snapshot)`, which is computed only once within a block."""
        with self:
            if (check, snapshot) not in self._results:
                self._results[check, snapshot] = check(snapshot)
            result: Result = self._results[check, snapshot]
            return result


class SnapshotCache:
    """The snapshots of the large containers that one workflow has most recently passed to steps."""

    def __init__(self) -> None:
        self.unchanging = Unchanging()
        self._snapshots: dict[tuple[int, bool], Snapshot | None] = {}
        """By the container's id and `is_deep`, least recently used first. None is from `get_if_repeated`."""
        self._size_max = CACHED_MAX

    def __contains__(self, container: object) -> bool:
        return any(self._snapshots.get((id(container), is_deep)) for is_deep in (False, True))

    def get(self, container: object, shared: SharedObjects, *, is_deep: bool = False) -> Snapshot:
        """Return a snapshot of the container's current contents."""
        plain = self._snapshots.get((id(container), False))
        key = id(container), is_deep and not (plain and not plain.unrecorded)  # both would be the same
        snapshot = self._snapshots.pop(key, None)
        is_current = snapshot and self.unchanging.once(Snapshot.is_identical, snapshot)
        if not (snapshot and is_current and snapshot.excludes_only(shared)):
            key, snapshot = (id(container), is_deep), Snapshot([container], shared, is_deep=is_deep)
        self._put(key, snapshot)
        return snapshot

    def get_if_repeated(self, container: object, shared: SharedObjects) -> Snapshot | None:
        """Return a snapshot unless the container is new, since most are passed to only one step."""
        if (id(container), False) in self._snapshots:
            return self.get(container, shared)
        self._put((id(container), False), None)
        return None

    def close(self) -> None:
        """Drop all snapshots and keep no more, since their objects may refer to the execution."""
        self._snapshots, self._size_max = {}, 0

    def _put(self, key: tuple[int, bool], snapshot: Snapshot | None) -> None:
        self._snapshots[key] = snapshot
        if len(self._snapshots) > self._size_max:
            del self._snapshots[next(iter(self._snapshots))]


def are_constant(function: Callable[..., Any], arguments: Iterable[Any]) -> bool:
    """Return True if a call has only scalar inputs, so that it needs no snapshot."""
    return isinstance(function, FunctionType) and SCALARS.issuperset(
        map(type, (*bound_objects(function), *arguments))
    )


def _exclude_ids(ids: set[int], objects: Sequence[Any]) -> Sequence[Any]:
    object_ids = {*map(id, objects)}
    if len(object_ids) == len(objects) and object_ids.isdisjoint(ids):
        return objects
    return [*{id(value): value for value in objects if id(value) not in ids}.values()]


def _have_all_fields(kind: Any, models: Sequence[Any]) -> bool:
    """Return whether all fields of the models are set, so that no assignment can add another."""
    sizes = {*map(len, map(attrgetter(_FIELDS_SET), models))}
    return sizes == {len(kind.model_fields)} and kind.model_config.get("extra") != "allow"


def are_equal(first: object, second: object) -> bool:
    """Compare two containers without raising. This is fast, since `==` skips identical items."""
    try:
        return first == second
    except Exception:  # a new item does not support plain equality, e.g. an array
        return False


def _lazy_attributes(value: object, names: Iterable[str]) -> Iterator[str]:
    """Yield the added or removed attributes that are managed by a `cached_property` or an ORM."""
    state = vars(value).get(_ORM_STATE)
    for name in names:
        attribute = getattr_static(type(value), name, None)
        if state is not None and hasattr(attribute, "__set__"):
            if name not in state.committed_state:  # this holds unflushed assignments
                yield name
        elif hasattr(attribute, "__get__") and not (callable(attribute) or hasattr(attribute, "fset")):
            yield name
        elif name == "_prefetched_objects_cache":  # Django's
            yield name


# --- classes ------------------------------------------------------------------------------------------------


def _group_by_class(values: Sequence[Any]) -> Iterator[_ClassBatch]:
    kinds = {*map(type, values)}
    for kind in kinds - SCALARS:
        if not _is_constant(kind):
            is_of_kind = map(is_, map(type, values), repeat(kind))
            yield kind, values if len(kinds) == 1 else [*compress(values, is_of_kind)]


@lru_cache(maxsize=1_024)
def _is_constant(kind: type) -> bool:
    is_ours = package_of(kind.__module__) == "quorumlog" and not _is_data(kind)
    return is_ours or kind is object or issubclass(kind, _CONSTANT)


def _is_data(kind: type) -> bool:
    return issubclass(kind, _CONTAINERS) or dataclasses.is_dataclass(kind) or hasattr(kind, _FIELDS_SET)


@lru_cache(maxsize=1_024)
def _role(kind: type, packages: frozenset[str]) -> Literal["data", "object", "opaque"]:
    """Return how a class is recorded. Library classes are opaque, since merely using them may mutate them."""
    modules = [base.__module__ for base in kind.__mro__]
    if hasattr(kind, "_sa_class_manager") or "django.db.models.base" in modules[1:]:
        return "object"
    if _is_data(kind):
        return "data"
    is_local = all(
        package_of(module) in _NEUTRAL_BASES or not is_library(module, packages) for module in modules
    )
    has_python_class = kind.__module__ != "builtins"
    return "object" if (is_local and has_python_class) or issubclass(kind, CALLABLES) else "opaque"


@lru_cache(maxsize=1_024)
def _accessors(kind: type) -> Sequence[_SequenceAccessor]:
    if issubclass(kind, CALLABLES):
        return [_SequenceAccessor(bound_objects)]
    if issubclass(kind, dict):
        return [_DictAccessor()]
    if issubclass(kind, _CONTAINERS):
        return [_SequenceAccessor()]
    members = (member for base in kind.__mro__ for member in vars(base).items())
    slots = {name for name, member in members if isinstance(member, MemberDescriptorType)}
    if _FIELDS_SET in slots:  # skip pydantic's private and extra slots if the model does not use them
        slots -= {"__pydantic_private__"} if not getattr(kind, "__private_attributes__", True) else set()
        slots -= (
            {"__pydantic_extra__"} if getattr(kind, "model_config", {}).get("extra") != "allow" else set()
        )
    return [
        *([_ATTRIBUTES] if kind.__dictoffset__ else ()),
        *map(_SlotAccessor, sorted(slots - {"__dict__", "__weakref__", _FIELDS_SET})),
        *([_ASSIGNED_FIELDS] if _FIELDS_SET in slots else ()),
        *([_IDENTITY] if hasattr(kind, "_sa_class_manager") else ()),
    ]
