"""The shape of a message or an event: which fields of its models were not set, and its time zones.

It travels beside the plain JSON, and has only those keys of `shapes.py`. The sender does not know the
receiver's annotation, and the receiver does not trust the sender. So it names no class, changes no value, and
marks no field as unset that differs from its default.
"""

import json
from contextlib import suppress
from datetime import datetime, time, timezone
from typing import Any, Final
from zoneinfo import ZoneInfo

from .._protocol.stored_text import Shape
from .adapters import is_converted
from .codec import from_json_strict
from .parts import has_default, is_model, path_key
from .shapes import Restorer, group_shapes, is_collection, ordered_parts, zone_shape

_KEYS: Final = ("unset", "zone", "fold", "keys", "parts")


def message_shape(value: Any) -> Shape:
    """Return the shape of a value that `to_json` accepts."""
    if value is None or isinstance(value, str | int | float):
        return {}
    shape: Shape = {}
    parts = ordered_parts(value)
    if isinstance(value, datetime | time) and isinstance(value.tzinfo, ZoneInfo | timezone | None):
        shape = zone_shape(value)
    elif isinstance(value, dict):
        shape["keys"] = message_shape([*value])
    elif is_model(value):
        fields = type(value).__pydantic_fields__
        unsent = {*value.__private_attributes__, *(name for name, field in fields.items() if field.exclude)}
        parts = {name: part for name, part in parts.items() if name not in unsent}
        shape["unset"] = sorted(fields.keys() - value.model_fields_set)
    shapes = [
        (path_key(key, position), message_shape(part)) for position, (key, part) in enumerate(parts.items())
    ]
    shape["parts"] = group_shapes(shapes, are_items=is_collection(type(value)))
    return {key: detail for key, detail in shape.items() if detail}


def from_message(text: str, shape: str, annotation: Any) -> Any:
    """Decode a message or an event with the JSON of its shape, if it has one. Raises InvalidValue."""
    if shape and is_converted(annotation):
        value = from_json_strict(text, annotation)
        with suppress(Exception):  # a shape that no library has written
            return _Restorer(is_own=False).restore(value, json.loads(shape))
    return from_json_strict(text, annotation)


class _Restorer(Restorer):
    def restore(self, value: Any, shape: Shape) -> Any:
        shape = {key: shape[key] for key in _KEYS if key in shape}
        if is_model(value):  # a serializer or a validator may have moved items, or have set a field
            unset = type(value).__pydantic_fields__.keys() & shape.get("unset", ())
            shape["unset"] = [name for name in unset if has_default(value, name)]
        if not isinstance(value, datetime | time):
            return super().restore(value, shape)
        with suppress(LookupError):  # this machine lacks the zone
            # A serializer or a validator may have converted it, and another offset would be another instant.
            if (restored := super().restore(value, shape)).utcoffset() == value.utcoffset():
                return restored
        return value
