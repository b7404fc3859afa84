"""Copies and compares the objects of a member by their attributes, so the core needs no code for that.

`copy.deepcopy` is several times slower, since it also copies entries, messages and configurations.
"""

from collections import deque
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from types import MethodType, NoneType
from typing import Any

from raft.core.types import Membership

IGNORED = frozenset(
    {
        # Settings, and further references to objects that are compared anyway
        *("config", "_config", "options", "random", "_random", "bug", "_send"),
        *("_core", "_log", "_reader", "_placement", "_leadership", "_configurations"),
        *("_raft", "_tracker", "view", "acks", "speed"),
        # Follows from the rest, which `Node.has_ready` asserts
        "may_have_rare_output",
        # Copies of entries that the disk or the queue of writes has too
        *("_recent", "_recent_index", "_recent_bytes"),
        # Accounting for limits that no model reaches
        *("_pending", "_uncommitted_bytes"),
        # Timers are events of their own
        *("deferred", "timers"),
        # Only reported
        *("reason", "_reason", "_has_had_leader", "counts", "views", "_last_view", "ticks", "last_offer"),
        # Only used to choose a successor. Models name theirs
        *("placement", "recent_commits", "reported_index", "delay_ms"),
    }
)
"""Attributes that do not distinguish two states. All others do, including those that the core gains later."""

IGNORED_WITHOUT_TIME = IGNORED | {"is_active", "was_active", "is_trusted", "heard_ticks"}
"""When a leader last heard from whom matters only if time passes, or a learner is to be promoted."""

_SCALARS = frozenset({NoneType, bool, int, float, str, bytes, frozenset, type})
_HASHABLE = (tuple, Enum, Membership)


@cache
def _is_immutable(kind: type) -> bool:
    if is_dataclass(kind):
        return kind.__hash__ is not None
    return kind in _SCALARS or issubclass(kind, tuple | Enum)


@cache
def _slots(kind: type) -> tuple[str, ...]:
    return tuple(name for base in kind.__mro__ for name in vars(base).get("__slots__", ()))


@cache
def _compared(kind: type, assigned: tuple[str, ...], ignored: frozenset[str]) -> tuple[str, ...]:
    """Return the names of the attributes that count, including those that still have the class's default."""
    defaults = [
        name
        for base in kind.__mro__
        for name, value in vars(base).items()
        if isinstance(value, NoneType | int | Enum) and not name.startswith("__")
    ]
    return tuple(sorted({*_slots(kind), *assigned, *defaults} - ignored))


def clone(value: Any, copies: dict[int, Any]) -> Any:
    """Return a copy that shares nothing mutable with `value`. `copies` has the objects copied so far."""
    kind = type(value)
    if _is_immutable(kind):
        return value
    if kind in (list, deque, set):
        return value.copy()  # a member keeps only immutable values in these
    if isinstance(value, dict):
        return kind({key: clone(item, copies) for key, item in value.items()})
    if kind is MethodType:
        return MethodType(value.__func__, clone(value.__self__, copies))
    if id(value) not in copies:
        copy = copies[id(value)] = object.__new__(kind)
        for name in _slots(kind) or vars(value):
            item = getattr(value, name)
            setattr(copy, name, item if type(item) in _SCALARS else clone(item, copies))
    return copies[id(value)]


def fingerprint(value: Any, ignored: frozenset[str] = frozenset()) -> Any:
    """Return a hashable value that is equal for objects in the same state. It is no digest, so two states
    cannot collide."""
    kind = type(value)
    if kind in _SCALARS or isinstance(value, _HASHABLE):
        return value
    if kind in (list, deque):
        return tuple(map(fingerprint, value))
    if kind is set:
        return frozenset(value)
    if isinstance(value, dict):
        return tuple([(key, fingerprint(value[key], ignored)) for key in sorted(value)])
    names = _compared(kind, tuple(getattr(value, "__dict__", ())), ignored)
    items = [getattr(value, name) for name in names]
    return (kind, *[item if type(item) in _SCALARS else fingerprint(item, ignored) for item in items])
