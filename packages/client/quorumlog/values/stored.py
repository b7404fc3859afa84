"""Stores a value that only this library reads back, such as a step's result in a journal.

A stored value comes back as it was (`sameness.py`), or is refused. It is stored as JSON, which the reader's
annotation converts, so that a deploy can change a class. What that would lose is in its shape (`shapes.py`).
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from .._protocol.stored_text import Shape, as_correction, join_stored, split_stored, with_shape
from .adapters import has_model, is_converted
from .codec import from_json, secret_masks, to_stored_json, to_text
from .equality import JSON_TYPES, MASKED_REMEDY, Difference, differences
from .errors import InvalidValue, NotStorable
from .migrations import STANDARD_TYPES, LostPart, decode_corrected, without_lost_parts
from .parts import format_path, is_model, parts_of, walk
from .plain_forms import PlainForms
from .sameness import find_change, is_mismatch, is_plain
from .shapes import Restorer, shape_of

_CONVERT: Final = "Convert it to JSON, a dataclass or a model. Define a class of your own at module level"
_USE_ZONEINFO: Final = "Convert it to a ZoneInfo, or to UTC"


def to_stored(value: Any, what: str, annotation: Any) -> str:
    """Encode a result for `from_stored`. Raises NotStorable, naming the value `what`.

    A result that its annotation rejects is stored as it is, since its work is already done.
    """
    text, shape = _encode(value, what, annotation, is_input=False)
    # An empty shape tells this result from one whose undo expects a dict (`undo_result_type`).
    return with_shape(text, shape) if shape or (annotation is not Any and has_model(annotation)) else text


def to_stored_result(value: Any, what: str, annotation: Any) -> str:
    """Like `to_stored`, for the result of a whole workflow, whose shape is inactive (`stored_text.py`)."""
    text, shape = _encode(value, what, annotation, is_input=False)
    return join_stored(text, [as_correction(shape)] if shape else [])


def to_stored_input(value: Any, what: str, annotation: Any) -> tuple[str, Shape]:
    """Return the JSON and the shape of a workflow's argument, which must match its annotation.

    The annotation may convert plain JSON. The shape names no class to import, since the worker does not trust
    everybody who may start a workflow. Raises NotStorable.
    """
    return _encode(value, what, annotation, is_input=True)


def check_models(value: Any, what: str) -> None:
    """Raise NotStorable unless every model in a value can be read back from JSON by its own class.

    Use this when the reader's annotation is unknown, so that no shape can be computed.
    """
    if not is_model(value):
        for part in (parts_of(value) or {}).values():
            check_models(part, what)
    elif _is_changed_by_json(value, to_stored_input(value, what, type(value))[0]):
        name = type(value).__name__
        raise NotStorable(
            f"{what} cannot be stored: JSON would change a field of its {name}. Pass the function"
        )


def _is_changed_by_json(model: Any, text: str) -> bool:
    """Return whether a model that its class reads from `text` lacks a part, a key or a standard type."""
    try:
        received = from_json(text, type(model))
    except Exception:  # a validator may raise anything
        return True
    for sent, part, *_ in differences(model, received, models_as_dicts=True, by_parts=True):
        if isinstance(sent, Mapping) and isinstance(part, dict):
            if all(type(key) in JSON_TYPES for key in sent):
                return True
        elif isinstance(sent, LostPart) or (
            type(sent) in STANDARD_TYPES.values() and type(part) in JSON_TYPES
        ):
            return True
    return False


def from_stored(stored: str, annotation: Any, *, is_own: bool = True) -> Any:
    """Decode a stored value, or any JSON. Raises InvalidValue. None is accepted for any annotation.

    `is_own` says that the reader's own service has stored it. Only then are the classes that it names used.
    """
    text, shape = split_stored(stored)
    if isinstance(shape, list):
        return decode_corrected(text, shape, annotation)
    try:
        value = _parse(text, Any if is_own and "raw" in shape else annotation)
        return Restorer(is_own).restore(value, shape)
    except InvalidValue:
        raise
    except Exception as error:  # from a class that has changed, or a shape that no library has written
        raise InvalidValue(f"not restored, because of {type(error).__name__}") from error


def _parse(text: str, annotation: Any) -> Any:
    return None if text == "null" else from_json(text, annotation)


class _Refusal(Exception):
    """A value would not come back as it was. The arguments are the place, and the reason with a remedy."""


class _Mismatch(_Refusal):
    """The annotation would convert plain JSON in a result."""


def _encode(value: Any, what: str, annotation: Any, *, is_input: bool) -> tuple[str, Shape]:
    try:
        return _encode_exactly(value, what, annotation, is_input=is_input)
    except NotStorable:
        plain = value
        with suppress(Exception):  # it may contain itself
            plain = PlainForms(_is_storable).replace(value)
        if plain is value:
            raise
    return _encode_exactly(plain, what, annotation, is_input=is_input)


def _is_storable(value: Any) -> bool:
    with suppress(NotStorable):
        return bool(_encode_exactly(value, "", Any, is_input=False))
    return False


def _encode_exactly(value: Any, what: str, annotation: Any, *, is_input: bool) -> tuple[str, Shape]:
    try:
        if is_plain(value):
            text = to_text(value)
            if not is_converted(annotation):
                return text, {}
            if is_input:
                _parse(text, annotation)
                return text, {}
        else:
            text = _to_json(value)
        return text, _find_shape(value, text, annotation, is_input=is_input)
    except _Refusal as refusal:
        place, reason = refusal.args
        raise NotStorable(f"{what} cannot be stored{place and f' at {place}'}: {reason}") from None
    except NotStorable as error:
        raise NotStorable(f"{what} cannot be stored{error}") from None
    except InvalidValue as error:
        raise NotStorable(f"{what} cannot be stored: it is {error}. Correct it or its annotation") from None
    except (TypeError, ValueError, RecursionError) as error:
        raise NotStorable(f"{what} must be JSON: {error}") from None
    except Exception as error:  # from a validator
        raise NotStorable(
            f"{what} cannot be stored: reading it back raises {type(error).__name__}"
        ) from error


def _to_json(value: Any) -> str:
    with suppress(Exception):
        return to_stored_json(value)
    return to_stored_json(without_lost_parts(value))


def _find_shape(value: Any, text: str, annotation: Any, *, is_input: bool) -> Shape:
    """Return the shape with which a value comes back from its JSON, by its annotation or else without it."""
    try:
        return _check_shape(value, text, annotation, {}, is_input=is_input)
    except _Mismatch:
        raise
    except Exception:  # a validator may raise anything
        if not is_input and is_converted(annotation):
            with suppress(Exception):
                return _check_shape(value, text, Any, {"raw": 1}, is_input=False)
        raise


def _check_shape(value: Any, text: str, annotation: Any, shape: Shape, *, is_input: bool) -> Shape:
    """Complete a shape, and read the value back with it. Raises _Refusal if that changes the value."""
    received = _parse(text, annotation)
    if find_change(value, received, is_input=is_input) is None:
        return shape
    shape |= shape_of(value, received, is_input=is_input)
    if "json" in shape and "raw" not in shape and not is_input:  # that is the text itself
        del shape["json"]
        shape["raw"] = 1
    stored = with_shape(text, shape)
    _check_secrets(value, stored)
    try:
        received = from_stored(stored, annotation, is_own=not is_input)
    except InvalidValue as error:
        change = find_change(value, received, is_input=is_input)
        is_zone = change is not None and change.change.endswith("zone")
        raise _Refusal("", f"it is {error}. {_USE_ZONEINFO if is_zone else _CONVERT}") from None
    if change := find_change(value, received, is_input=is_input):
        refusal = _Mismatch if is_mismatch(change.sent, change.received) else _Refusal
        raise refusal(change.place, f"{change.change}. {_remedy(change)}")
    return shape


def _remedy(change: Difference) -> str:
    return _USE_ZONEINFO if getattr(change.sent, "tzinfo", None) else change.remedy


def _check_secrets(value: Any, text: str) -> None:
    """Raise _Refusal if a value's JSON has a mask in place of one of its secrets."""
    if "*" in text and any(json.dumps(mask)[1:-1] in text for mask in secret_masks(value)):
        path = next(path for path, part in walk(value) if hasattr(type(part), "get_secret_value"))
        raise _Refusal(format_path(value, path), f"a secret would arrive masked. {MASKED_REMEDY}")
