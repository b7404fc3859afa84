"""A value's *shape*: what its JSON and its annotation leave out. Stored values keep shapes for years, so the
meaning of these keys must not change:

    raw       only for a whole value: its annotation does not apply
    json      the part's own JSON, in place of what the annotation has made of it
    as        its class: one of `STANDARD_CLASSES`, or `module:name`. pydantic validates a model or the like
    tuple     1 for the member of an enum whose value is a tuple, such as a status code of gRPC
    with      the factory of a defaultdict, or the maximum length of a deque
    keys      the shape of the list of its keys
    parts     pairs of a shape and the names or positions of the parts that have it, or null for all parts
    unset     the fields of a model that were not set; `set` has those that were, but are not in the JSON
    zone      the name of a ZoneInfo, the offset and the name of a timezone, or {"as": ...} for another class
    fold      1 for the second of two equal times of day
    lost      it is a `LostPart`

A shape is applied after the annotation, which a deploy may have changed. So each key leaves a part alone if
that is no longer what the key applies to.
"""

import builtins
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from types import MappingProxyType, NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from .._protocol.stored_text import Shape
from .adapters import is_converted
from .classes import class_name, find_class
from .codec import convert, to_stored_json
from .equality import JSON_TYPES
from .errors import InvalidValue
from .migrations import LostPart
from .parts import is_model, parts_of, path_key, set_field
from .sameness import class_of, is_converted_input, is_mismatch, is_same_scalar, setting_of, zone_of

STANDARD_CLASSES: Final[dict[str, type]] = {
    kind.__name__: kind
    for kind in (
        *JSON_TYPES,
        *(tuple, set, frozenset, deque, Counter, OrderedDict, defaultdict, MappingProxyType),
        *(bytes, date, datetime, time, timedelta, Decimal, UUID),
        getattr(builtins, "frozendict", dict),  # from Python 3.15 on
    )
}
"""The classes that a shape can name without an import."""


def shape_of(value: Any, received: Any, *, is_input: bool) -> Shape:
    """Return the shape that turns `received`, the decoded JSON of `value`, into that value.

    It leaves out what no shape can restore, so compare the outcome.
    """
    if is_same_scalar(value, received):
        return {}
    if isinstance(value, LostPart):
        return {"lost": 1}
    shape: Shape = {}
    kind = class_of(value)
    if kind is not class_of(received) or setting_of(value) != setting_of(received):
        if is_converted_input(value, received) if is_input else is_mismatch(value, received):
            return shape
        try:
            received = _add_class(shape, value, received)
        except Exception:  # a validator or a constructor may raise anything
            return {}
    if isinstance(value, datetime | time):
        shape |= {"fold": value.fold} if zone_of(value) == zone_of(received) else zone_shape(value)
    elif is_model(value):
        is_set, was_set = received.model_fields_set, value.model_fields_set
        shape |= {"unset": sorted(is_set - was_set), "set": sorted(was_set - is_set)}
    elif isinstance(value, Mapping):
        shape["keys"] = shape_of([*value], [*received], is_input=is_input)
    if kind in (list, dict) or kind not in JSON_TYPES:
        shape["parts"] = _part_shapes(value, received, is_input=is_input)
    return {key: detail for key, detail in shape.items() if detail or key in ("json", "with")}


def _add_class(shape: Shape, value: Any, received: Any) -> Any:
    """Name a value's class in its shape, and return what the rest of the shape will be applied to."""
    kind = class_of(value)
    has_items = is_collection(kind)
    if type(received) not in JSON_TYPES and not (has_items and is_collection(type(received))):
        text = to_stored_json(value)
        if not (isinstance(value, type(received)) or value == received or text == to_stored_json(received)):
            raise ValueError("its class keeps this part out of its JSON")
        shape["json"], received = json.loads(text), json.loads(text)
        if kind is type(received):
            return received
    if has_items and (not is_collection(type(received)) or _is_mapping(value) != _is_mapping(received)):
        raise ValueError("it would not arrive as a collection of its kind")
    shape["as"] = _name(kind)
    if (setting := setting_of(value)) is not None:
        shape["with"] = setting if isinstance(setting, int) else _name(setting)
    if isinstance(value, Enum) and type(value.value) is tuple and not has_items:
        shape["tuple"], received = 1, tuple(received)
    return received if has_items else _create(kind, received)


def zone_shape(value: datetime | time) -> Shape:
    zone, shape = value.tzinfo, dict[str, Any](fold=value.fold)
    if zone is None:
        return shape
    if isinstance(zone, timezone):
        offset, *name = zone.__getinitargs__()  # type: ignore[attr-defined]
        return shape | {"zone": [offset.total_seconds(), *name]}
    return shape | {"zone": zone.key if isinstance(zone, ZoneInfo) else {"as": _name(type(zone))}}


def _part_shapes(value: Any, received: Any, *, is_input: bool) -> list[Any]:
    """Return the shapes of a value's parts."""
    received_parts = ordered_parts(received)
    if isinstance(value, set | frozenset):
        by_json = {to_stored_json(item): item for item in value}
        parts = [by_json.get(to_stored_json(item), item) for item in received_parts.values()]
    elif is_collection(type(value)):
        parts = [*ordered_parts(value).values()]
    else:
        own = ordered_parts(value)
        parts = [own.get(name, part) for name, part in received_parts.items()]
    shapes = [
        (path_key(key, position), shape_of(part, received_part, is_input=is_input))
        for position, (part, (key, received_part)) in enumerate(
            zip(parts, received_parts.items(), strict=False)
        )
    ]
    return group_shapes(shapes, are_items=is_collection(type(value)) and len(shapes) == len(parts))


def group_shapes(shapes: Sequence[tuple[str | int, Shape]], *, are_items: bool) -> list[Any]:
    """Return `parts` from the place and shape of each. Equal ones, as of rows, are listed once."""
    groups: dict[str, tuple[Shape, list[str | int]]] = {}
    for place, shape in shapes:
        if shape:
            groups.setdefault(repr(shape), (shape, []))[1].append(place)
    return [[shape, None if are_items and len(at) == len(shapes) else at] for shape, at in groups.values()]


class Restorer(NamedTuple):
    """Applies shapes to decoded values, which it may change in place."""

    is_own: bool
    """Whether the reader's own code has stored the value. Otherwise a shape can neither import a class nor
    bypass the annotation, and such a part stays as the annotation has it."""

    def restore(self, value: Any, shape: Shape) -> Any:
        """Return a decoded value in its shape. Raises InvalidValue if a class is missing."""
        if "lost" in shape:
            return LostPart("it was lost before", value)
        if "json" in shape and self.is_own:
            value = deepcopy(shape["json"])
        is_unconverted = type(value) in JSON_TYPES and value is not None
        kind = self._find(shape.get("as")) if is_unconverted or is_collection(type(value)) else None
        if kind is not None and is_unconverted and not is_collection(kind):
            value = _create(kind, tuple(value) if "tuple" in shape else value)
        if is_collection(type(value)) and (kind is not None or "keys" in shape or "parts" in shape):
            return self._restore_collection(value, shape, kind)
        if "parts" in shape:
            value = self._restore_fields(value, shape)
        if isinstance(value, datetime | time):
            return value.replace(
                tzinfo=self._zone(shape.get("zone")) or value.tzinfo, fold=shape.get("fold", 0)
            )
        if is_model(value):
            value.model_fields_set.difference_update(shape.get("unset", ()))
            value.model_fields_set.update(shape.get("set", ()))
        return value

    def _restored_parts(self, parts: Mapping[Any, Any], shape: Shape) -> dict[Any, Any]:
        """Return those of a value's `parts` that have a shape, in that shape."""
        keys = {path_key(key, position): key for position, key in enumerate(parts)}
        return {
            keys[place]: self.restore(parts[keys[place]], part_shape)
            for part_shape, places in shape.get("parts", ())
            for place in (keys if places is None else places)
            if place in keys
        }

    def _restore_fields(self, record: Any, shape: Shape) -> Any:
        fields = ordered_parts(record)
        restored = self._restored_parts(fields, shape)
        if isinstance(record, tuple):
            return record._make((dict(fields) | restored).values())  # type: ignore[attr-defined]
        for name, part in restored.items():
            set_field(record, name, part)
        return record

    def _restore_collection(self, value: Any, shape: Shape, kind: type | None) -> Any:
        parts = ordered_parts(value)
        items: Any = [*(dict(parts) | self._restored_parts(parts, shape)).values()]
        if _is_mapping(value):
            items = dict(zip(self.restore([*parts], shape.get("keys", {})), items, strict=True))
        if kind is not None and is_collection(kind) and issubclass(kind, Mapping) == _is_mapping(value):
            setting: Any = shape.get("with")
            setting = self._find(setting) if isinstance(setting, str) else setting
        else:
            kind, setting = type(value), setting_of(value)
        if issubclass(kind, defaultdict):
            return kind(setting, items)
        create: Any = kind
        return create(items, setting) if issubclass(kind, deque) else create(items)

    def _zone(self, zone: Any) -> tzinfo | None:
        match zone:
            case str():
                return ZoneInfo(zone)
            case [offset_s, *name]:
                return timezone(timedelta(seconds=offset_s), *name)
            case {"as": name} if (kind := self._find(name)) and issubclass(kind, tzinfo):
                return kind()
        return None

    def _find(self, name: str | None) -> type | None:
        if name is None or name in STANDARD_CLASSES or not self.is_own:
            return STANDARD_CLASSES.get(name or "")
        if (kind := find_class(name)) is None:
            raise InvalidValue(f"of the class {name}, which cannot be imported")
        return kind


def _name(kind: Any) -> str:
    name: str = kind.__name__
    return name if kind in STANDARD_CLASSES.values() else class_name(kind)


def _create(kind: type, plain: Any) -> Any:
    """Return an instance of a class that is no collection, from its JSON or from its text as a key."""
    if is_converted(kind):
        if issubclass(kind, Enum) and type(plain) is str:
            with suppress(InvalidValue):
                return convert(plain, kind)
            plain = json.loads(plain)
        return convert(plain, kind)
    if not issubclass(kind, str | int | float | NoneType):
        raise InvalidValue(f"of the class {kind.__name__}, which pydantic does not support")
    scalar = json.loads(plain) if type(plain) is str and not issubclass(kind, str) else plain
    return None if kind is NoneType else kind(scalar)  # type: ignore[call-arg]


def is_collection(kind: type) -> bool:
    """Return whether a class is created from its items. A named tuple is created from its fields."""
    has_items = issubclass(kind, list | tuple | set | frozenset | deque | Mapping)
    return has_items and not hasattr(kind, "_field_defaults")


def _is_mapping(value: Any) -> bool:
    return isinstance(value, Mapping)


def ordered_parts(value: Any) -> Mapping[Any, Any]:
    """Return the items or fields of a value. Those of a set have the same order in every process."""
    if isinstance(value, set | frozenset):
        return dict(enumerate(sorted(value, key=to_stored_json)))
    return dict(enumerate(value)) if isinstance(value, deque) else parts_of(value) or {}
