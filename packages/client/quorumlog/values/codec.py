"""Converts values to JSON and back. A value *round-trips* if decoding its JSON gives an equal value."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache, reduce
from itertools import product
from operator import getitem
from typing import TYPE_CHECKING, Any, Final, overload
from uuid import UUID

from .adapters import adapter_for, checker_for, computed_fields, is_converted, name_of, overrides
from .equality import Difference, differences, find_difference
from .errors import InvalidValue, NotStorable
from .parts import is_model, parts_of, walk

if TYPE_CHECKING:
    from pydantic import TypeAdapter, ValidationError


UNKNOWN: Final[Any] = object()
"""A sentinel for the annotation of a receiver in another service, which the sender cannot see."""

_INTEGER_DIGITS_MAX: Final = 100
_DETAILS_MAX: Final = 5
_EXTRA: Final = ("extra_forbidden", "unexpected_keyword_argument")
"""pydantic's errors for a field that a model or a dataclass does not have."""
_CHANGING_TYPES: Final = {
    **{"datetime_future": "FutureDatetime", "date_future": "FutureDate", "path_exists": "NewPath"},
    **{"path_not_file": "FilePath", "path_not_directory": "DirectoryPath"},
}
"""pydantic's types that read the clock or the disk, by their errors."""
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
"""The exact classes whose values survive JSON unchanged."""
_STRICT_JSON: Final = json.JSONEncoder(allow_nan=False)
_MASK: Final = "**********"
"""The mask that pydantic writes for a secret."""
_COMPUTED: Final = (
    "%s is sent with its computed fields, so a receiver that validates it with this class rejects it. In"
    ' that case, send `model.model_dump(mode="json", round_trip=True)`, or set extra="ignore" in the class'
)

logger = logging.getLogger("quorumlog")


# --- sending ------------------------------------------------------------------------------------------------


def to_json(value: Any, what: str, annotation: Any = UNKNOWN) -> str:
    """Encode a value as JSON. Raises NotStorable if it would not arrive intact. `what` names it in the error.

    `annotation` is the type that the receiver passes to `from_json`. If that type needs no conversion, a
    model is sent as it serializes itself, and any other object must round-trip through its own class.
    """
    return _to_json(value, what, annotation, _Encoder)


def to_exact_json(value: Any, what: str) -> str:
    """Return JSON that also round-trips models. Journals store its hash, so the output must not change."""
    return _to_json(value, what, UNKNOWN, _ExactEncoder)


def to_stored_json(value: Any) -> str:
    """Return the JSON of a value that is stored. The caller checks that it can be read back.

    The arguments of a start are identified by its hash, so the output must not change.
    """
    return to_text(_ExactEncoder(Any, is_checked_later=True).encode(value, ""))


def to_text(plain: Any) -> str:
    """Like `json.dumps`, but raise ValueError for data that other programs could not read or store."""
    text = _STRICT_JSON.encode(plain)
    if "\\ud" in text:  # perhaps a lone surrogate
        json.dumps(plain, ensure_ascii=False).encode()
    return text


def secret_masks(value: Any) -> set[str]:
    """Return the masks that pydantic may write for a value's secrets, if it has any."""
    secrets = [part for _, part in walk(value) if hasattr(type(part), "get_secret_value")]
    return {mask for secret in secrets if secret.get_secret_value() for mask in (_MASK, str(secret) or _MASK)}


def _to_json(value: Any, what: str, annotation: Any, encoder: type[_ExactEncoder]) -> str:
    try:
        is_scalar = type(value) in _SCALARS
        text = to_text(value if is_scalar else encoder(annotation).encode(value, ""))
        if annotation is not UNKNOWN and (not is_scalar or is_converted(annotation)):
            _check_round_trip(value, text, annotation)
        return text
    except NotStorable as error:
        raise NotStorable(f"{what} cannot be sent as JSON{error}") from None
    except (TypeError, ValueError, RecursionError) as error:
        raise NotStorable(f"{what} must be JSON: {error}") from None
    except Exception as error:  # from a validator
        raise NotStorable(
            f"{what} cannot be sent as JSON: reading it back raises {type(error).__name__}"
        ) from error


def _check_round_trip(value: Any, text: str, annotation: Any) -> None:
    try:
        received = from_json(text, annotation) if value is not None else None
    except InvalidValue as error:
        raise _not_storable("", f"it is {error}. Correct the value or its annotation") from None
    if not is_converted(annotation):
        if difference := find_difference(value, received, models_as_dicts=True):
            raise _not_storable(difference.place, f"{difference.change}. Annotate it with its exact type")
    elif difference := next(differences(value, received, by_parts=True), None):
        # A sender may also pass the JSON form of the annotated type, such as a dict for a model.
        if find_difference(value, json.loads(text)):
            raise _not_storable(difference.place, f"{difference.change}. {difference.remedy}")


def _not_storable(path: str, reason: str) -> NotStorable:
    return NotStorable(f" at {path}: {reason}" if path else f": {reason}")


class _ExactEncoder:
    """Converts a value for `json.dumps`, giving each object a form that its class can read back."""

    def __init__(self, annotation: Any, *, is_checked_later: bool = False) -> None:
        self._by_name = annotation is not UNKNOWN or None
        """True if the receiver is `from_json`, which reads fields by name. Others may need their aliases."""
        self._is_checked_later = is_checked_later or (annotation is not UNKNOWN and is_converted(annotation))
        """Whether the annotation is checked later. It may be narrower than the class, like `Page[Item]`."""

    def encode(self, value: Any, path: str) -> Any:
        if value is None or isinstance(value, str | int | float):
            return value
        if isinstance(value, list | tuple):
            return [self.encode(item, f"{path}[{index}]") for index, item in enumerate(value)]
        if isinstance(value, set | frozenset):  # sorted, so that every process produces the same text
            return sorted((self.encode(item, f"{path}[...]") for item in value), key=json.dumps)
        if isinstance(value, Mapping):
            items = {self._key(key, path): self.encode(item, f"{path}[...]") for key, item in value.items()}
            if len(items) < len(value):
                raise _not_storable(path, "two of its keys would become the same string")
            return items
        return self._object(value, path)

    def _key(self, key: Any, path: str) -> str:
        plain = self.encode(key, path)
        if isinstance(plain, list | dict):
            raise _not_storable(path, f"a key of type {type(key).__name__} is not supported")
        return plain if isinstance(plain, str) else json.dumps(plain, allow_nan=False)

    def _object(self, value: Any, path: str) -> Any:
        return self._round_trip_form(value, path)[0]

    def _round_trip_form(self, value: Any, path: str) -> tuple[Any, dict[str, Any]]:
        """Try pydantic's dump options in turn. Return the first dump that round-trips, and its options."""
        kind = type(value)
        if adapter_for(kind) is None:
            unknown = f"pydantic does not support the class {kind.__name__}, or one of its fields"
            raise _not_storable(path, f"{unknown}. Convert it to JSON, a dataclass or a model")
        default_form = _dump(value, path)
        has_custom_dump = overrides(kind, "model_dump")
        for by_name, by_alias, round_trip in product(
            (self._by_name or has_custom_dump or None, True), (None, True, False), (False, True)
        ):
            options = {"by_alias": by_alias, "round_trip": round_trip}
            plain = default_form if by_alias is None and not round_trip else _dump(value, path, **options)
            try:
                received = _convert(plain, kind, by_name=by_name)
            except InvalidValue as error:
                if by_name and _has_invalid_default(value, default_form):
                    return default_form, {}
                failure = _not_storable(path, f"after a round trip, it is {error}")
                continue
            if difference := find_difference(value, received):
                failure = _not_storable(path + difference.place, difference.change)
            elif by_name or not _used_default(received):
                return plain, options
        if self._is_checked_later:
            return default_form, {}
        raise failure


class _Encoder(_ExactEncoder):
    """An encoder that sends a model as it serializes itself, even if that does not round-trip."""

    def _object(self, value: Any, path: str) -> Any:
        if isinstance(value, UUID):  # pydantic does not support a driver's subclass
            return str(value)
        if self._is_checked_later or not hasattr(type(value), "model_dump"):
            return super()._object(value, path)
        try:
            plain, options = self._round_trip_form(value, path)
        except Exception:  # a validator may raise anything
            return self._dump_checked(value, path)
        if not options.get("round_trip"):
            return plain
        full = _dump(value, path, by_alias=options["by_alias"])  # with the computed fields
        with suppress(InvalidValue):
            received = from_json(json.dumps(full), type(value))
            if all(is_model(change.sent) for change in differences(value, received)):  # at most extra fields
                if self._by_name is None:
                    _warn_if_rejected(full, type(value))
                return full
        return plain

    def _dump_checked(self, model: Any, path: str) -> Any:
        """Dump a model that does not round-trip. Raises NotStorable if a wrong value would arrive."""
        plain = _dump(model, path)
        if (masks := secret_masks(model)) and any(
            mask in json.dumps(plain, ensure_ascii=False) for mask in masks
        ):
            places = (
                change.place for change in _round_trip_changes(model, plain) if secret_masks(change.sent)
            )
            raise _not_storable(path + next(places, ""), "a secret would arrive masked")
        for change in _round_trip_changes(model, plain):
            is_nan = isinstance(change.sent, float) and not math.isfinite(change.sent)
            if (is_nan and change.received is None) or _is_validator_change(change, plain):
                raise _not_storable(path + change.place, change.change)
        return plain


def _warn_if_rejected(plain: Any, kind: type) -> None:
    """Warn if a model's class rejects its own computed fields. Only `from_json` drops them."""
    try:
        _convert(plain, kind, by_name=True)
    except InvalidValue:
        if computed_fields(adapter_for(kind)):
            _warn_once(kind.__module__, kind.__qualname__)


@lru_cache(maxsize=10_000)
def _warn_once(module: str, name: str) -> None:
    logger.warning(_COMPUTED, name)


def _round_trip_changes(model: Any, plain: Any) -> list[Difference]:
    """Return the differences that a receiver with the model's class would see, or none if it rejects it."""
    with suppress(Exception):
        return [*differences(model, _convert(plain, type(model), by_name=True))]
    return []


def _is_validator_change(change: Difference, plain: Any) -> bool:
    """Return whether a validator, rather than a serializer, changed a field."""
    if type(change.sent) is not type(change.received) or parts_of(change.sent) is not None:
        return False
    with suppress(LookupError, TypeError, ValueError):  # it is not sent, or its class is unknown
        written = reduce(getitem, change.path, plain)
        return bool(written == _ExactEncoder(UNKNOWN).encode(change.sent, ""))
    return False


def _dump(value: Any, path: str, **options: Any) -> Any:
    """Return an object as JSON values. A class with its own `model_dump` chooses its own form."""
    kind = type(value)
    try:
        if overrides(kind, "model_dump"):
            with suppress(TypeError):  # it may accept no options, or set them itself
                return value.model_dump(mode="json", **options)
            return value.model_dump(mode="json")
        adapter: Any = adapter_for(kind)
        return adapter.dump_python([value], mode="json", warnings=False, **options)[0]
    except ValueError as error:  # the message may quote the data
        advice = ". For bytes in a model, use Base64Bytes" if "utf-8" in str(error) else ""
        raise _not_storable(path, f"pydantic cannot serialize its {kind.__name__}{advice}") from None


def _has_invalid_default(value: Any, plain: Any) -> bool:
    """Return whether `plain` fails validation only because of an invalid default, as in `note: str = None`.

    Such a value is still sent, since it is intact. Only a receiver that uses the same class rejects it.
    """
    with suppress(InvalidValue):
        _convert(plain, type(value), by_name=True)
        return False
    with suppress(InvalidValue):
        received = _convert(_dump(value, "", exclude_unset=True), type(value), by_name=True)
        return is_model(value) and find_difference(value, received) is None
    return False


def _used_default(received: Any) -> bool:
    """Return whether decoding filled in a default, in which case the round trip matched only by chance."""
    if not is_model(received):
        return False
    return bool(
        received.model_dump(exclude_unset=True, warnings=False) != received.model_dump(warnings=False)
    )


# --- receiving ----------------------------------------------------------------------------------------------


@overload
def from_json[Value](text: str | bytes, annotation: type[Value]) -> Value: ...
@overload
def from_json(text: str | bytes, annotation: Any = ...) -> Any: ...
def from_json(text: str | bytes, annotation: Any = Any) -> Any:
    """Parse JSON, and convert it to the annotated type, as a participant's decorator does with a payload.

        order = from_json(message.body, Order)

    Args:
        text: The JSON, such as the body of a broker's message.
        annotation: A pydantic model, dataclass, enum, `datetime`, `date`, `UUID`, `Decimal` or `bytes`, or a
            container of them, such as `list[Order]`. An annotation that describes only JSON is not enforced.

    Raises:
        ValueError: The text is not JSON, or does not match the annotation. The message names fields and keys,
            but shows no values unless your own validators do.
        TypeError: pydantic cannot use the annotation.
    """
    numbers = _Numbers() if is_converted(annotation) else None
    try:
        plain = json.loads(text, parse_float=numbers.parse if numbers else None)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise InvalidValue(f"not JSON: {error}") from None
    if numbers is None:
        return plain
    return _convert(plain, annotation, by_name=True, fits_floats=numbers.fit_floats, may_repair=True)


def convert(plain: Any, annotation: Any) -> Any:
    """Like `from_json`, for JSON that is already parsed."""
    return _convert(plain, annotation, by_name=True, may_repair=True)


def _repair_input(plain: Any, adapter: TypeAdapter[Any], details: Sequence[Mapping[str, Any]]) -> bool:
    """Repair, in place, fields that a model serializes but cannot parse. Return whether anything changed.

    This covers computed fields, if the model forbids extra fields, and the parsed content of `Json` fields.
    """
    changes: list[tuple[Any, Any, str | None]] = []
    for detail in details:
        owner, key, part = None, None, plain
        for step in detail["loc"][1:]:
            with suppress(LookupError, TypeError):  # the step names a union member
                owner, key, part = part, step, part[step]
        if detail["type"] == "json_type" and isinstance(owner, dict | list):
            changes.append((owner, key, json.dumps(part)))
        elif detail["type"] in _EXTRA and isinstance(owner, dict) and key in computed_fields(adapter):
            changes.append((owner, key, None))
    for owner, key, text in changes:
        if text is None:
            owner.pop(key, None)
        else:
            owner[key] = text
    return bool(changes)


def from_json_strict(text: str, annotation: Any) -> Any:
    """Parse JSON like `from_json`, but also raise InvalidValue if it does not match a type such as `bool`."""
    value = from_json(text, annotation)
    if checker := checker_for(annotation):
        from pydantic import ValidationError

        try:
            checker.validate_json(f"[{text}]", strict=True)
        except ValidationError as error:
            raise _mismatch(annotation, error) from None
    return value


def _convert(
    plain: Any, annotation: Any, *, by_name: bool | None, fits_floats: bool = True, may_repair: bool = False
) -> Any:
    adapter = adapter_for(annotation)
    if adapter is None:
        return plain
    from pydantic import ValidationError

    try:
        try:
            return adapter.validate_python([plain], by_name=by_name)[0]
        except ValidationError:
            if not fits_floats:  # pydantic's JSON parser would round a long number
                raise
            # A strict model accepts a date as a string only when it parses JSON.
            return adapter.validate_json(json.dumps([plain]), by_name=by_name)[0]
    except ValidationError as error:
        if not (may_repair and _repair_input(plain, adapter, error.errors())):
            raise _mismatch(annotation, error) from None
    return _convert(plain, annotation, by_name=by_name, fits_floats=fits_floats)


def _mismatch(annotation: Any, error: ValidationError) -> InvalidValue:
    """Restate pydantic's error, whose message would show values."""
    details = map(_describe, error.errors()[:_DETAILS_MAX])
    invalid = InvalidValue(f"not a valid {name_of(annotation)}: {'; '.join(details)}")
    invalid.validator = next(filter(None, map(_validator_of, error.errors())), "")
    return invalid


def _validator_of(detail: Mapping[str, Any]) -> str:
    """Return the name of the validator that has reported an error, if its answer may change over time."""
    traceback = getattr(detail.get("ctx", {}).get("error"), "__traceback__", None)
    return traceback.tb_frame.f_code.co_qualname if traceback else _CHANGING_TYPES.get(detail["type"], "")


def _describe(detail: Mapping[str, Any]) -> str:
    """Return one of pydantic's errors without the value, which some of its messages quote."""
    text = detail["msg"]
    if detail["type"] == "union_tag_invalid":
        text = "{discriminator} should be one of {expected_tags}".format_map(detail["ctx"])
    return f"{'.'.join(map(str, detail['loc'][1:]))}: {text}".removeprefix(": ")


class _Numbers:
    """Parses the non-integer literals in one JSON text without losing digits."""

    fit_floats = True

    def parse(self, digits: str) -> float:
        number, exact = float(digits), Decimal(digits)
        if Decimal(repr(number)) == exact:
            return number
        self.fit_floats = False
        is_integer = exact.adjusted() < _INTEGER_DIGITS_MAX and exact == exact.to_integral_value()
        return int(exact) if is_integer else _LongNumber(digits)


class _LongNumber(float):
    """A number with more digits than a float holds. pydantic builds a Decimal from its exact `str`."""

    def __init__(self, digits: str) -> None:
        self._digits = digits

    def __str__(self) -> str:
        return self._digits
