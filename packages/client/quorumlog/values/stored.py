"""The stored form of a value that only this library reads back, such as a step's result in a journal.

It is the value's JSON. If that alone would decode to a different value, a second line lists corrections:

    {"202": 98, "400": 2}
    [[[], "keys", []]]

Each is a `_Correction`. This one turns the keys back into integers. If none helps, the value is rejected.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from .._protocol.stored_text import join_stored, split_stored
from .adapters import is_converted
from .codec import from_json, secret_masks, to_json, to_text
from .equality import JSON_TYPES, MASKED_REMEDY, MISSING, Difference, differences, find_difference
from .errors import InvalidValue, NotStorable
from .migrations import LostPart, without_lost_parts
from .parts import Path, format_path, is_model, parts_of, replace, walk
from .stand_ins import RestoredKeys

STANDARD_TYPES: Final[dict[str, type]] = {
    kind.__name__: kind for kind in (date, datetime, time, timedelta, Decimal, UUID, set, frozenset)
}
"""The types that are restored by name."""

_ALREADY_LOST: Final = "it was lost before"
_CONVERTED_KEY: Final = re.compile(r'"(?:-?\d[\d.e+-]*|true|false|null)": ')
"""Matches each key in JSON that may not have been a string. Most values have none."""


class _Correction(NamedTuple):
    """A fix to apply to one part of a decoded value."""

    path: Path
    kind: Literal["unconverted", "keys", "type", "lost"]
    """Ignore the annotation, parse the keys of a dict, convert to a standard type, or mark it as lost."""
    detail: Any = None
    """The keys that remain strings, the name of the type, or the reason for the loss."""


class _Uncorrectable(Exception):
    """No correction can restore a part. The arguments are its location, and the reason with a remedy."""


def to_stored(value: Any, what: str, annotation: Any, *, is_input: bool = False) -> str:
    """Encode a value for `from_stored`. Raises NotStorable, naming the value `what`.

    A JSON result is stored even if it does not match the annotation, since the work that produced it is
    already done. A mismatched input is rejected, since its sender can still correct it.
    """
    try:
        text = to_json(value, what, annotation)
        plain = _unwrap_restored_keys(value) if _CONVERTED_KEY.search(text) else value
        return text if plain is value else to_json(plain, what, annotation)
    except NotStorable as error:
        failure = error
    try:
        return join_stored(*_encode(_unwrap_restored_keys(value), annotation, is_input=is_input))
    except _Uncorrectable as error:
        place, reason = error.args
        raise NotStorable(f"{what} cannot be stored{place and f' at {place}'}: {reason}") from None
    except Exception:  # possibly from a serializer; the first error has the location and shows no data
        raise failure from None


def check_models(value: Any, what: str) -> None:
    """Raise NotStorable unless every model in a value round-trips as plain JSON through its own class.

    Use this when the reader's annotation is unknown, so that no corrections can be computed.
    """
    if not is_model(value):
        for part in (parts_of(value) or {}).values():
            check_models(part, what)
    elif split_stored(to_stored(value, what, type(value), is_input=True))[1]:
        name = type(value).__name__
        raise NotStorable(
            f"{what} cannot be stored: JSON would change a field of its {name}. Pass the function"
        )


def from_stored(text: str, annotation: Any) -> Any:
    """Decode the output of `to_stored`, or any JSON. Raises InvalidValue.

    None is accepted for any annotation. The corrections are trusted, so never use this for payloads.
    """
    text, corrections = split_stored(text)
    if corrections and _Correction(*corrections[0]).kind == "unconverted":
        annotation = Any
    value = None if text == "null" else from_json(text, annotation)
    for path, kind, detail in reversed(corrections):  # parts before their containers
        value = replace(value, path, partial(_correct, kind, detail))
    return value


def _encode(value: Any, annotation: Any, *, is_input: bool) -> tuple[str, list[_Correction]]:
    """Return the JSON of a value, with each model in its own form, and the corrections for it."""
    plain = without_lost_parts(value)
    if any(isinstance(part, float) and not math.isfinite(part) for _, part in walk(plain)):
        raise NotStorable  # a model may write it as null
    dumped = json.dumps(plain, default=lambda model: model.model_dump(mode="json"))
    text, corrections = to_text(json.loads(dumped)), []
    _check_secrets(value, text)
    try:
        received = from_json(text, annotation)
    except Exception:  # a validator may raise anything
        if is_input or any(is_model(part) for _, part in walk(plain)):  # a model would become a dict
            raise
        received, annotation = json.loads(text), Any
        corrections.append(_Correction((), "unconverted"))
    for difference in differences(value, received, models_as_dicts=True, by_parts=True):
        if correction := _find_correction(difference, is_converted(annotation)):
            corrections.append(correction)
    masks = secret_masks(plain)  # any remaining masks belong to lost parts
    for path, part in walk(received) if masks else ():
        if isinstance(part, str) and any(mask in part for mask in masks):
            corrections.append(_Correction(path, "lost", _ALREADY_LOST))
    return text, sorted(corrections, key=lambda correction: len(correction.path))


def _check_secrets(value: Any, text: str) -> None:
    """Raise _Uncorrectable if a value's JSON has a mask in place of one of its secrets."""
    if any(json.dumps(mask)[1:-1] in text for mask in secret_masks(value)):
        path = next(path for path, part in walk(value) if hasattr(type(part), "get_secret_value"))
        raise _Uncorrectable(format_path(value, path), f"a secret would arrive masked. {MASKED_REMEDY}")


def _unwrap_restored_keys(value: Any) -> Any:
    """Return a value without `RestoredKeys`, which would compare equal to its JSON, and so lose its keys."""
    for path, part in walk(value):
        if isinstance(part, RestoredKeys):
            value = replace(value, path, dict)
    return value


def _find_correction(difference: Difference, is_annotated: bool) -> _Correction | None:
    """Return the correction for a difference, or None if it needs none. Raises _Uncorrectable."""
    sent, received, change, path, place = difference
    name = type(sent).__name__
    if isinstance(sent, LostPart):
        return _Correction(path, "lost", _ALREADY_LOST)
    if isinstance(sent, Mapping) and isinstance(received, dict) and len(sent) == len(received):
        strings = [key for key in sent if isinstance(key, str)]
        with suppress(TypeError, ValueError):
            if [*_parse_keys(received, strings)] == [*sent]:
                return _Correction(path, "keys", strings)
    if is_annotated and type(sent) in JSON_TYPES and type(received) not in (*JSON_TYPES, type(MISSING)):
        return None  # it is the JSON form of the annotated type, such as a dict for a model
    if STANDARD_TYPES.get(name) is type(sent) and type(received) in JSON_TYPES:
        with suppress(InvalidValue):
            if find_difference(sent, _correct("type", name, received)) is None:
                return _Correction(path, "type", name)
    raise _Uncorrectable(place, f"{change}. {difference.remedy}")


def _correct(kind: str, detail: Any, part: Any) -> Any:
    """Apply a correction. A reader with a different annotation may already have converted the part."""
    if kind == "lost":
        return part if isinstance(part, LostPart) else LostPart(detail, part)
    if kind == "keys" and isinstance(part, dict):
        return RestoredKeys(_parse_keys(part, detail))
    if kind == "type" and part is not None and type(part) in JSON_TYPES:
        return from_json(json.dumps(part), STANDARD_TYPES[detail])
    return part


def _parse_keys(items: dict[Any, Any], strings: Sequence[str]) -> dict[Any, Any]:
    string_keys = frozenset(strings)
    return {
        json.loads(key) if isinstance(key, str) and key not in string_keys else key: item
        for key, item in items.items()
    }
