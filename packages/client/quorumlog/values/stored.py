"""The stored form of a value that only this library reads back, such as a step's result in a journal.

It is the value's JSON. If that alone would give another value, a second line lists corrections:

    {"202": 98, "400": 2}
    [[[], "keys", []]]
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from .._protocol.stored_text import join_stored, split_stored
from .adapters import is_converted
from .codec import from_json, masks_in, to_json, to_text
from .equality import JSON_TYPES, MISSING, Difference, differences, find_difference
from .errors import InvalidValue, NotStorable
from .parts import Path, is_model, replace, walk
from .stand_ins import Lost, RestoredKeys

STANDARD_TYPES: Final[dict[str, type]] = {
    kind.__name__: kind for kind in (date, datetime, time, timedelta, Decimal, UUID, set, frozenset)
}
"""The types that are restored by their name."""

_MASKED: Final = "a secret would arrive masked"
_CONVERTED_KEY: Final = re.compile(r'"(?:-?\d[\d.e+-]*|true|false|null)": ')
"""Matches each key in JSON that may not have been a string. Most values have none."""


class _Correction(NamedTuple):
    """What to do with one part of a value once it is decoded."""

    path: Path
    kind: Literal["unconverted", "keys", "type", "lost"]
    """Ignore the annotation, parse the keys of a dict, convert to a standard type, or put `Lost` there."""
    detail: Any = None
    """The keys that remain strings, the name of the type, or the reason for the loss."""


def to_stored(value: Any, what: str, annotation: Any, *, is_input: bool = False) -> str:
    """Return the text from which `from_stored` restores a value. Raises NotStorable, which names it `what`.

    A result may never be used, and its work is done. So one that consists of JSON and models is always
    stored, and a part that cannot be restored raises when it is used. The sender of an input can still
    correct it, so that is refused if it has a masked secret or does not match the annotation.
    """
    try:
        text = to_json(value, what, annotation)
        plain = _with_plain_dicts(value) if _CONVERTED_KEY.search(text) else value
        return text if plain is value else to_json(plain, what, annotation)
    except NotStorable as error:
        refusal = error
    try:
        text, corrections = _encode(_with_plain_dicts(value), annotation)
    except Exception:  # also from a serializer; the first refusal has the place, and shows no data
        raise refusal from None
    if is_input and any(each.kind == "unconverted" or each.detail == _MASKED for each in corrections):
        raise refusal
    return join_stored(text, corrections)


def from_stored(text: str, annotation: Any) -> Any:
    """Return a value that `to_stored` has encoded, or any JSON. Raises InvalidValue.

    None is possible whatever the annotation says. This trusts the corrections: it is not for payloads.
    """
    text, corrections = split_stored(text)
    if corrections and _Correction(*corrections[0]).kind == "unconverted":
        annotation = Any
    value = None if text == "null" else from_json(text, annotation)
    for path, kind, detail in reversed(corrections):  # parts before what contains them
        value = replace(value, path, partial(_correct, kind, detail))
    return value


def _encode(value: Any, annotation: Any) -> tuple[str, list[_Correction]]:
    """Return the JSON of a value, with each model in its own form, and the corrections for it."""
    plain = _without_lost(value)
    if any(isinstance(part, float) and not math.isfinite(part) for _, part in walk(plain)):
        raise NotStorable  # a model may write it as null
    text, corrections = to_text(json.loads(json.dumps(plain, default=_own_form))), []
    try:
        received = from_json(text, annotation)
    except Exception:  # a validator may raise anything
        received, annotation = json.loads(text), Any
        corrections.append(_Correction((), "unconverted"))
    for difference in differences(value, received, models_as_dicts=True):
        corrections += _corrections_for(difference, is_converted(annotation))
    masks = masks_in(plain)
    for path, part in walk(received) if masks else ():
        if isinstance(part, str) and any(mask in part for mask in masks):
            corrections.append(_Correction(path, "lost", _MASKED))
    return text, sorted(corrections, key=lambda each: len(each.path))


def _without_lost(value: Any) -> Any:
    """Return a value in which each `Lost` is replaced by what it hides."""
    for path, part in walk(value):
        if isinstance(part, Lost):
            value = replace(value, path, lambda lost: _without_lost(lost.as_arrived()))
    return value


def _with_plain_dicts(value: Any) -> Any:
    """Return a value without `RestoredKeys`, which would compare equal to its JSON, and so lose its keys."""
    for path, part in walk(value):
        if isinstance(part, RestoredKeys):
            value = replace(value, path, dict)
    return value


def _own_form(model: Any) -> Any:
    return model.model_dump(mode="json")


def _corrections_for(difference: Difference, is_annotated: bool) -> Iterator[_Correction]:
    sent, received, change, path, place = difference
    name = type(sent).__name__
    if isinstance(sent, Mapping) and isinstance(received, dict) and len(sent) == len(received):
        strings = [key for key in sent if isinstance(key, str)]
        with suppress(TypeError, ValueError):
            if [*_parse_keys(received, strings)] == [*sent]:
                yield _Correction(path, "keys", strings)
                return
    if is_annotated and type(sent) in JSON_TYPES and type(received) not in (*JSON_TYPES, type(MISSING)):
        return  # it is the JSON form of the annotated type, such as a dict for a model
    if STANDARD_TYPES.get(name) is type(sent) and type(received) in JSON_TYPES:
        with suppress(InvalidValue):
            if find_difference(sent, _correct("type", name, received)) is None:
                yield _Correction(path, "type", name)
                return
    if isinstance(sent, Lost):
        yield _Correction(path, "lost", "it was lost before")
    elif masks_in(sent) and not is_model(sent) and type(received) is type(sent):
        yield _Correction(path, "lost", _MASKED)
    else:
        yield _Correction(path, "lost", f"at {place}, {change}" if place else change)


def _correct(kind: str, detail: Any, part: Any) -> Any:
    """Apply a correction. A reader with another annotation than the writer's may have converted the part."""
    if kind == "lost":
        return part if isinstance(part, Lost) else Lost(detail, part)
    if kind == "keys" and isinstance(part, dict):
        return RestoredKeys(_parse_keys(part, detail))
    if kind == "type" and part is not None and type(part) in JSON_TYPES:
        return from_json(json.dumps(part), STANDARD_TYPES[detail])
    return part


def _parse_keys(items: dict[Any, Any], strings: Sequence[str]) -> dict[Any, Any]:
    kept = frozenset(strings)
    return {
        json.loads(key) if isinstance(key, str) and key not in kept else key: item
        for key, item in items.items()
    }
