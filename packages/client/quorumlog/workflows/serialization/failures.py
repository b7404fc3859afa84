"""Stores the last error of a failed step in the journal, and restores it as the cause of `StepFailed`.

Unlike a refusal, this error is not meant to be stored, and may hold a request with its credentials. So each
attribute is kept unchanged if it is harmless, and is otherwise lost. `Entry.details` has these keys:

    format    first, and only at the top. Release 0.14.0 wrote none
    bases     only for a class that cannot be imported by its name: its nearest bases that can
    values    the stored attributes by name. Unless `args` is just the message, `args.0` is its first item
    lost      why each other attribute is lost. Release 0.14.0 wrote a list of their names
    members   the errors of an exception group
    errors    the attributes that are errors, and `__cause__`. Release 0.14.0 wrote that as `cause`

A nested error has the same keys, with `class` and `text` added.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from numbers import Number
from typing import Any, Final
from uuid import UUID

from ..._protocol.entries import FORMAT_VALUES, Entry
from ..._protocol.redaction import reason_to_omit, redact
from ...errors import StepFailed
from ...values import NotStorable, from_stored, to_stored
from ...values.classes import class_name, find_class
from ..introspection.functions import look_up
from ..signals import Nondeterminism
from .exceptions import (
    CAUSE,
    MESSAGE,
    TEXT_CHARACTERS_MAX,
    attributes_of,
    class_of,
    lost_attributes,
    rebuild,
    subclasses_of,
    text_of,
)

STRING_CHARACTERS_MAX: Final = 500
"""The limit on a string that the message does not show. A longer one is likely to be a response's body."""
NESTED_MAX: Final = 50
"""The limit on the other errors that are stored with an error."""

_OF_GROUPS: Final = ("args", "message", "exceptions")

type Details = dict[str, Any]


def failure_fields(error: Exception) -> dict[str, Any]:
    """Return the entry fields for a step whose last attempt failed with `error`."""
    details = {"format": FORMAT_VALUES} | Encoder().encode(error)
    name, text = details.pop("class"), details.pop("text")
    return {"kind": "failed", "data": text, "error": name, "details": json.dumps(details), "unsure": 1}


class Encoder:
    """Encodes one error with its nested errors, within the limits."""

    def __init__(self, *, only_classes: bool = False) -> None:
        self._only_classes = only_classes
        self._characters_left, self._nested_left = TEXT_CHARACTERS_MAX, NESTED_MAX

    def encode(self, error: BaseException) -> Details:
        kind, attributes, lost = class_of(error), attributes_of(error), dict(lost_attributes(error))
        if self._only_classes:
            lost |= {name: "cause" for name in (MESSAGE, *attributes) if name != "exceptions"}
        if isinstance(error, BaseExceptionGroup):
            attributes = {name: value for name, value in attributes.items() if name not in _OF_GROUPS}
        text = "<not recorded>" if MESSAGE in lost else redact(text_of(error))
        details: Details = {"class": class_name(kind), "text": text}
        if find_class(details["class"]) is not kind:
            details["bases"] = [*dict.fromkeys(_importable_bases(kind))]
        args = attributes.pop("args", (text,))
        if not (len(args) == 1 and type(args[0]) is str and redact(args[0]) == text):
            attributes |= {f"args.{index}": item for index, item in enumerate(args)} or {"args": ()}
        errors = {name: value for name, value in attributes.items() if isinstance(value, BaseException)}
        others = {name: value for name, value in attributes.items() if name not in errors}
        details["values"] = self._store(_without(others, lost), text, lost)
        if isinstance(error, BaseExceptionGroup):
            members = error.exceptions[: max(self._nested_left, 1)]
            self._nested_left -= len(members)
            details["members"] = [*map(self.encode, members)]
        details["errors"] = self.encode_all({CAUSE: error.__cause__} | _without(errors, lost))
        lost = {name.partition(".")[0]: "large" for name in errors if name not in details["errors"]} | lost
        return {key: detail for key, detail in (details | {"lost": lost}).items() if detail or key == "text"}

    def encode_all(self, errors: Mapping[str, BaseException | None]) -> dict[str, Details]:
        """Encode nested errors by name, as far as the limit allows."""
        present = [(name, error) for name, error in errors.items() if error is not None][
            : max(self._nested_left, 0)
        ]
        self._nested_left -= len(present)
        return {name: self.encode(error) for name, error in present}

    def _store(self, attributes: Mapping[str, Any], message: str, lost: dict[str, str]) -> dict[str, str]:
        """Return the stored form of each attribute that is kept. Add the others to `lost`."""
        stored, reasons = {}, dict[int, str]()
        for name, value in attributes.items():
            # An item of `args` comes last, and is lost with the attribute that holds it.
            reason = ("." in name and reasons.get(id(value))) or _reason_to_lose(name, value, message)
            with suppress(NotStorable):
                if not reason:
                    stored[name] = to_stored(value, name, Any)
            if name not in stored:
                lost[name.partition(".")[0]] = reasons[id(value)] = reason or "unstorable"
        for name in sorted(stored, key=lambda name: len(stored[name])):  # a text must not displace a code
            if len(stored[name]) > self._characters_left:
                lost[name.partition(".")[0]] = "large"
            else:
                self._characters_left -= len(stored[name])
        return _without(stored, lost)


def _without[Value](attributes: Mapping[str, Value], lost: Mapping[str, str]) -> dict[str, Value]:
    return {name: value for name, value in attributes.items() if name.partition(".")[0] not in lost}


def _reason_to_lose(name: str, value: Any, message: str) -> str:
    """Return why an attribute is not kept, or "" if it is."""
    with suppress(ValueError, RecursionError):  # an integer with too many digits, or a list inside itself
        if isinstance(value, Enum) or _is_shown(value, message):
            return ""
        if isinstance(value, str | Number | UUID | date | time | timedelta):
            return "large" if len(str(value)) > STRING_CHARACTERS_MAX else reason_to_omit(name, value)
    return "object"


def _is_shown(value: Any, message: str) -> bool:
    """Return whether a value tells nothing that an error's message does not, which is stored anyway."""
    if type(value) in (list, tuple, dict):
        return all(_is_shown(item, message) for item in (value.items() if type(value) is dict else value))
    if value is None or type(value) is bool:
        return True
    is_scalar = type(value) in (str, bytes) or isinstance(value, Number | UUID)  # a subclass may print a mask
    return is_scalar and (str(value) in message or repr(value) in message)


def _importable_bases(kind: type) -> Iterator[str]:
    for base in kind.__bases__:
        yield from [class_name(base)] if find_class(class_name(base)) is base else _importable_bases(base)


def decode_failure(entry: Entry) -> StepFailed:
    """Return the exception of a failed step. Raises Halted if its error's class no longer exists."""
    name = entry.error.partition(":")[2].rpartition(".")[2]
    failure = StepFailed(entry.name, entry.attempts, f"{name}: {entry.data}" if entry.data else name)
    if entry.details:
        details = json.loads(entry.details) | {"class": entry.error, "text": entry.data}
        failure.__cause__ = decode_error(details, entry.id, is_equal="format" in details)
    else:
        failure.__cause__ = _with_only_text(look_up(entry.error), entry.data) or Exception(failure.cause)
    return failure


def decode_error(details: Details, step: str, *, is_equal: bool) -> Any:
    """Return the error that `Encoder` has encoded. See `rebuild` for the other arguments."""
    name, lost = details["class"], details.get("lost", {})
    kinds, missing_name = [_find(step, each) for each in details.get("bases", [name])], ""
    if "bases" in details:
        # A function or a factory may have created the class several times, or not yet in this process.
        root = next(kind for kind in kinds if issubclass(kind, BaseException))
        namesakes = [kind for kind in subclasses_of(root) if class_name(kind) == name]
        kinds, missing_name = (namesakes[::-1], "") if namesakes else (kinds, name.partition(":")[2])
    decode = partial(decode_error, step=step, is_equal=is_equal)
    values = {key: from_stored(stored, Any) for key, stored in details.get("values", {}).items()}
    values |= {key: decode(each) for key, each in details.get("errors", {}).items()}
    values |= {CAUSE: decode(details["cause"])} if "cause" in details else {}
    items = {int(key[5:]): values.pop(key) for key in [*values] if key.startswith("args.")}
    if items and "args" not in lost:
        values["args"] = [items[index] for index in sorted(items)]
    members = [*map(decode, details.get("members", ()))]
    return rebuild(kinds, details["text"], values, lost, members, missing_name, step=step, is_equal=is_equal)


def _find(step: str, name: str) -> Any:
    if (kind := find_class(name)) is None:
        raise Nondeterminism(
            f"nondeterminism: step {step} raised {name}, which this code cannot import. A worker with the"
            " old code can resume it"
        )
    return kind


def _with_only_text(kind: object, text: str) -> Exception | None:
    """Return an error as releases up to 0.13.0 stored it, or None if its class needs its attributes."""
    if isinstance(kind, type) and issubclass(kind, Exception):
        with suppress(Exception):
            error = kind.__new__(kind)
            error.args = (text,)
            str(error)
            return error
    return None
