"""Finds where a decoded value differs from the original."""

import dataclasses
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

from .errors import NotStorable
from .parts import Path, is_model, parts_of, path_key

_SCALARS: Final = (str, int, float, bool, type(None))
JSON_TYPES: Final = (dict, list, *_SCALARS)

MISSING: Final[Any] = object()
"""A sentinel for a field or item that would not arrive."""

MASKED_REMEDY: Final = "Leave the secret out. Keep it elsewhere, and read it in the step that needs it"


class Difference(NamedTuple):
    """A part of a value that would not arrive as it was sent."""

    sent: Any
    received: Any
    change: str
    """A description of the change, which names types but includes no data."""
    path: Path = ()
    place: str = ""
    """The path for a message, without the keys of dicts: `.lines[2].price`, or "" for the whole value."""
    advice: str = ""
    """The remedy, if the two parts do not show it."""

    @property
    def remedy(self) -> str:
        sent, received = type(self.sent), type(self.received)
        if self.advice or hasattr(sent, "get_secret_value"):
            return self.advice or MASKED_REMEDY
        if sent is not received and received not in JSON_TYPES and self.received is not MISSING:
            return f"Convert it to {received.__name__}, or annotate it as {sent.__name__}"
        if (sent is received and parts_of(self.sent) is None) or self.received is MISSING:
            return "Use a class whose field is not private, excluded, init=False, or changed by its own code"
        return "Annotate it with its exact type, in a field that is not private or excluded, or convert it"


def find_difference(sent: Any, received: Any, *, models_as_dicts: bool = False) -> Difference | None:
    if _is_equal(sent, received):
        return None
    return next(differences(sent, received, models_as_dicts=models_as_dicts), None)


def differences(
    sent: Any, received: Any, *, models_as_dicts: bool = False, by_parts: bool = False
) -> Iterator[Difference]:
    """Yield the differences between two values, each before those of its parts. A tuple may become a list.

    With `models_as_dicts`, a pydantic model may have become a dict. With `by_parts`, each field is compared,
    even if a class's `==` ignores it.
    """
    if not (by_parts and type(sent) not in _SCALARS and parts_of(sent)) and _is_equal(sent, received):
        return
    if models_as_dicts and hasattr(type(sent), "model_dump") and type(received) in JSON_TYPES:
        return  # a RootModel may have become any of them
    name, sent_parts, received_parts = type(sent).__name__, parts_of(sent), parts_of(received)
    if received is MISSING:
        yield Difference(sent, received, f"its {name} would be lost")
    elif _kind(sent) is not _kind(received):
        yield Difference(sent, received, f"its {name} would arrive as {type(received).__name__}")
    elif sent_parts is None:
        yield Difference(sent, received, f"its {name} would arrive with another value")
    if sent_parts is None or received_parts is None:
        return
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        if lost := [key for key in sent if key not in received]:
            yield Difference(
                sent, received, f"a key of type {type(lost[0]).__name__} would change or be lost"
            )
            received_parts = dict(zip(sent, received.values(), strict=False))
    if len(received_parts) > len(sent_parts) and _kind(sent) is _kind(received):
        yield Difference(sent, received, "it would arrive with extra items")
    for position, (key, part) in enumerate(sent_parts.items()):
        received_part = received_parts.get(key, MISSING)
        for nested in differences(part, received_part, models_as_dicts=models_as_dicts, by_parts=by_parts):
            place = "[...]" if isinstance(sent, Mapping) else f"[{key}]" if _kind(sent) is list else f".{key}"
            yield nested._replace(path=(path_key(key, position), *nested.path), place=place + nested.place)


def _is_equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime):
        # `==` is false in the repeated daylight saving hour, unless both have the same tzinfo.
        return sent.isoformat() == received.isoformat() or sent == received
    try:
        # A dataclass may define `==` without some of its fields, so it is compared field by field.
        return not dataclasses.is_dataclass(sent) and bool(sent == received)
    except NotStorable:  # it contains a previously lost part
        return False


def _kind(value: Any) -> type:
    if isinstance(value, list | tuple):
        return list
    if is_model(value):  # `Page[Item]` is a subclass of `Page`
        return value.__pydantic_generic_metadata__["origin"] or type(value)
    return dict if isinstance(value, Mapping) else type(value)
