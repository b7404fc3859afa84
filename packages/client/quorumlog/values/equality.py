"""Finds where a decoded value differs from the original."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

_JSON_TYPES: Final = (dict, list, str, int, float, bool, type(None))


class Difference(NamedTuple):
    """A part of a value that would not arrive as it was sent. It names types and fields, but no data."""

    path: str
    """Such as `.lines[2].price`, or "" for the whole value."""
    change: str


def find_difference(sent: Any, received: Any, *, models_as_dicts: bool = False) -> Difference | None:
    """Return the first difference between two values, or None. A tuple may have become a list.

    With `models_as_dicts`, a pydantic model may have become a dict.
    """
    if _is_equal(sent, received):
        return None
    if models_as_dicts and is_model(sent) and type(received) in _JSON_TYPES:  # a RootModel may be any
        return None
    sent_parts = _parts(sent)
    received_parts = _parts(received) if _kind(sent) is _kind(received) else None
    if sent_parts is None or received_parts is None:
        if type(sent) is type(received):
            return Difference("", f"its {type(sent).__name__} would arrive with another value")
        return Difference("", f"its {type(sent).__name__} would arrive as {type(received).__name__}")
    for key, part in sent_parts.items():
        if key not in received_parts:
            return Difference("", f"a key of type {type(key).__name__} would change or be lost")
        if found := find_difference(part, received_parts[key], models_as_dicts=models_as_dicts):
            steps: dict[type, str] = {list: f"[{key}]", dict: "[...]"}  # the keys of a dict may be data
            return Difference(steps.get(_kind(sent), f".{key}") + found.path, found.change)
    return (
        Difference("", "it would arrive with further items")
        if len(received_parts) > len(sent_parts)
        else None
    )


def is_model(value: Any) -> bool:
    """Return whether a value is a pydantic model, without importing pydantic."""
    return hasattr(value, "__pydantic_fields_set__") and not isinstance(value, type)


def _is_equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime):
        # `==` is false in the hour that daylight saving repeats, unless both have the same tzinfo.
        return sent.isoformat() == received.isoformat() or sent == received
    # A dataclass may define `==` without some of its fields, so it is compared field by field.
    return not dataclasses.is_dataclass(sent) and bool(sent == received)


def _kind(value: Any) -> type:
    if isinstance(value, list | tuple):
        return list
    if is_model(value):  # `Page[Item]` is a subclass of `Page`
        return value.__pydantic_generic_metadata__["origin"] or type(value)
    return dict if isinstance(value, Mapping) else type(value)


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Return the items or fields of a value; None if it is not made of any."""
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, Mapping):
        return value
    if is_model(value):
        fields = {name: getattr(value, name, None) for name in type(value).model_fields}
        for name in ("__pydantic_extra__", "__pydantic_private__"):  # a row that SQLModel loads has neither
            fields |= getattr(value, name, None) or {}
        return fields
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None
