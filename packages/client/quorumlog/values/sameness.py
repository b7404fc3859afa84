"""The one definition of "as it was", for stored values.

Two values are the same if they have the same class, and their parts are the same and in the same order.
That is stricter than `==`, which ignores the difference between `1` and `1.0` or a `Counter` and a dict, the
digits of a `Decimal`, a time zone, and which fields of a model were set.
"""

import re
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from datetime import date, datetime, time, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import repeat
from typing import Any, Final
from uuid import UUID

from .equality import JSON_TYPES, MISSING, Difference
from .migrations import LostPart, RestoredKeys
from .parts import is_model, parts_of

_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_EXACT: Final = frozenset((str, int, bool, type(None), date, UUID))
"""The classes whose `==` leaves nothing out."""
_ADDRESS: Final = re.compile(r"0x[0-9a-fA-F]+")
_CONVERT: Final = "Convert it to a plain dict or list, with lists for any repeated values"
_DECLARE: Final = "Make its class a dataclass, and create it in the `default_factory` of a field"


def is_plain(value: Any) -> bool:
    """Return whether a value consists of JSON's own types, without subclasses."""
    kind = type(value)
    if kind is list:
        return _SCALARS.issuperset(map(type, value)) or all(map(is_plain, value))
    if kind is dict:
        return {str}.issuperset(map(type, value)) and all(map(is_plain, value.values()))
    return kind in _SCALARS


def class_of(value: Any) -> type:
    """Return a value's class. The parameters of a generic model do not count, as with a generic dataclass."""
    kind = type(value)
    if kind in _SCALARS or not (is_model(value) or kind is RestoredKeys):
        return kind
    return dict if kind is RestoredKeys else value.__pydantic_generic_metadata__["origin"] or kind


def is_converted_input(sent: Any, received: Any) -> bool:
    """Return whether an annotation has converted plain JSON, as it may for the argument of a workflow."""
    return type(received) not in JSON_TYPES and is_plain(sent)


def is_mismatch(sent: Any, received: Any) -> bool:
    """Return whether an annotation has made something else of plain JSON, other than an equal number.

    Nobody knows whether its reader expects the value or the annotation, so such a result is refused.
    """
    if class_of(sent) is class_of(received) or received is MISSING or not is_plain(sent):
        return False
    if type(received) is str:  # JSON itself does that to a key
        return False
    return not ({type(sent), type(received)} <= {int, float, Decimal} and sent == received)


def is_same_scalar(sent: Any, received: Any) -> bool:
    """A shortcut for the most frequent parts. It returns False for all that need a closer look."""
    kind = type(sent)
    if kind is not type(received):
        return False
    return sent == received if kind in _EXACT else kind in (float, Decimal) and repr(sent) == repr(received)


def find_change(sent: Any, received: Any, *, is_input: bool = False) -> Difference | None:
    """Return the first place at which a value would not come back as it was, or None."""
    if is_same_scalar(sent, received):
        return None
    kind = class_of(sent)
    if kind is not class_of(received):
        if is_input and received is not MISSING and is_converted_input(sent, received):
            return None
        fate = "be lost" if received is MISSING else f"arrive as {type(received).__name__}"
        return Difference(sent, received, f"its {kind.__name__} would {fate}")
    if kind is LostPart:
        return None
    if kind not in _SCALARS:
        for place, part, received_part in _paired_parts(sent, received):
            if change := find_change(part, received_part, is_input=is_input):
                return change._replace(place=place + change.place)
        if change := _find_hidden_change(sent, received, is_input=is_input):
            return change
    if _own_state(sent) != _own_state(received):
        what = "time zone" if zone_of(sent) != zone_of(received) else "value"
        return Difference(sent, received, f"its {kind.__name__} would arrive with another {what}")
    return None


def _paired_parts(sent: Any, received: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the place of each part of a value, the part, and what is in that place of the other value."""
    if isinstance(sent, set | frozenset):
        equal = {item: item for item in received}
        yield from (("[...]", item, equal.get(item, MISSING)) for item in sent)
    elif isinstance(sent, Mapping):
        for pairs in zip(sent.items(), received.items(), strict=False):
            yield from (("[...]", *pair) for pair in zip(*pairs, strict=True))
    elif isinstance(sent, list | tuple | deque):
        yield from ((f"[{index}]", *pair) for index, pair in enumerate(zip(sent, received, strict=False)))
    elif (fields := parts_of(sent)) is not None:
        others = parts_of(received) or {}
        yield from ((f".{name}", part, others.get(name, MISSING)) for name, part in fields.items())


def _find_hidden_change(sent: Any, received: Any, *, is_input: bool) -> Difference | None:
    """Like `find_change`, for state outside fields and items, as from `__post_init__`. A cache is none."""
    if isinstance(sent, dict) and type(sent).items is not dict.items:
        shown = dict(sent.items())  # the forms of Django and Flask show one of the values that they hold
        for key, held in dict.items(sent):
            if held is not shown.get(key) and find_change(held, dict.get(received, key, MISSING)):
                return Difference(sent, received, "its repeated values would be lost", advice=_CONVERT)
    is_plain_type = isinstance(sent, (*JSON_TYPES, tuple, set, Mapping)) and not isinstance(sent, Enum)
    declared = getattr(sent, "__dataclass_fields__", ())
    for name, part in getattr(sent, "__dict__", {}).items() if is_plain_type or is_dataclass(sent) else ():
        other = vars(received).get(name, MISSING)
        is_cache = isinstance(getattr(type(sent), name, None), cached_property)
        if name in declared or name.startswith("__") or is_cache:
            continue
        is_alike, has_equality = type(part) is type(other), _has_equality(type(part))
        change = find_change(part, other, is_input=is_input) if has_equality or not is_alike else None
        if is_alike and not (has_equality and parts_of(part)) and not _has_same_state(part, other, {}):
            change = Difference(part, other, f"its {type(part).__name__} would be reset")
        if change:
            advice = _DECLARE if is_dataclass(sent) else _CONVERT
            return change._replace(place=f".{name}{change.place}", advice=advice)
    return None


def _has_same_state(sent: Any, received: Any, visited: dict[int, object]) -> bool:
    """Return whether two objects that were created separately have the same state, whatever `==` says."""
    if sent is received or id(sent) in visited or is_same_scalar(sent, received):
        return True
    kind = type(sent)
    if kind is not type(received) or kind in _SCALARS:
        return False
    if kind is bytes or (kind in (set, frozenset) and sent == received):
        return bool(sent == received)
    visited[id(sent)] = sent
    ours, theirs = _state_of(sent), _state_of(received)
    return len(ours) == len(theirs) and all(map(_has_same_state, ours, theirs, repeat(visited), strict=False))


def _state_of(value: Any) -> Sequence[Any]:
    """Return what `copy` would take of an object. Of a lock or the like, only its description is known."""
    if type(value) in (list, tuple, dict):
        return [*value.items()] if type(value) is dict else value
    attributes = None if _has_equality(type(value)) else getattr(value, "__dict__", None)
    try:
        reduced = value.__reduce_ex__(4)
        return [attributes, *reduced[:3], *(list(items or ()) for items in reduced[3:5])]
    except Exception:  # a class may raise anything to say that it cannot be copied
        is_unreadable = hasattr(value, "copy") and not isinstance(value, Mapping)  # such as a hash
        return [attributes, id(value) if is_unreadable else _ADDRESS.sub("", repr(value))]


def _has_equality(kind: type) -> bool:
    return any("__eq__" in vars(base) for base in kind.__mro__[:-1])


def _own_state(value: Any) -> object:
    """Return what must be equal in two values of one class, apart from their parts."""
    if is_model(value):
        return value.model_fields_set, [*(getattr(value, "__pydantic_extra__", None) or ())]
    if isinstance(value, float | Decimal):
        return repr(value)
    if isinstance(value, datetime | time):
        return value.isoformat(), value.fold, zone_of(value)
    if isinstance(value, list | tuple | set | frozenset | deque | Mapping):
        return len(value), setting_of(value)
    return None if is_dataclass(value) else value


def zone_of(value: Any) -> tuple[type, str] | None:
    """Return the class and the name of the time zone of a datetime or a time, if it has one."""
    zone = value.tzinfo if isinstance(value, datetime | time) else None
    return (type(zone), getattr(zone, "key", None) or repr(zone)) if isinstance(zone, tzinfo) else None


def setting_of(collection: Any) -> Any:
    """Return what a collection was created with, apart from its items."""
    if isinstance(collection, defaultdict):
        return collection.default_factory
    return collection.maxlen if isinstance(collection, deque) else None
