"""Stores the last error of a failed step in the journal, and restores it as the cause of `StepFailed`.

Unlike a refusal, this error is not meant to be stored, and may hold a request with its credentials. So only
its simple attributes are kept. `Entry.details` has these keys:

    bases     only for a class that cannot be imported by its name: its nearest bases that can
    values    the stored attributes by name, and `args`, if that is more than the message
    lost      the names of all other attributes
    cause     its `__cause__`, with `class` and `text` added; `members` has those of an exception group
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from numbers import Number
from typing import Any, Final

from ..._protocol.entries import Entry
from ..._protocol.frozen_names import is_credential_name, is_secret_name
from ..._protocol.redaction import redact
from ...errors import StepFailed
from ...values import NotStorable, from_stored, to_stored
from ...values.classes import class_name, find_class
from ..introspection.functions import look_up
from ..signals import Nondeterminism
from .exceptions import (
    TEXT_CHARACTERS_MAX,
    attributes_of,
    class_of,
    lost_attributes,
    rebuild,
    subclasses_of,
    text_of,
)

STRING_CHARACTERS_MAX: Final = 500
"""The limit on a stored attribute. A longer string is likely to be the body of a response."""
NESTED_MAX: Final = 50
"""The limit on the causes and group members that are stored with an error."""

_LABEL: Final = re.compile(r"""([\w-]+)["']?\s*[:=](?!\*\*\*)""")
"""Matches the name of each unredacted value in a string, as in a body, a header or a connection string."""
_AUTHORIZATION: Final = re.compile(r"\b(?:Basic|Bearer) \S")
_OF_GROUPS: Final = ("args", "message", "exceptions")


def failure_fields(error: Exception) -> dict[str, Any]:
    """Return the entry fields for a step whose last attempt failed with `error`."""
    details = _Encoder().encode(error)
    name, text = details.pop("class"), details.pop("text")
    return {"kind": "failed", "data": text, "error": name, "details": json.dumps(details), "unsure": 1}


class _Encoder:
    """Encodes one error with its nested errors, within the limits."""

    def __init__(self) -> None:
        self._characters_left, self._nested_left = TEXT_CHARACTERS_MAX, NESTED_MAX

    def encode(self, error: BaseException) -> dict[str, Any]:
        kind, attributes = class_of(error), attributes_of(error)
        text = redact(text_of(error))
        details: dict[str, Any] = {"class": class_name(kind), "text": text}
        if find_class(details["class"]) is not kind:
            details["bases"] = [*dict.fromkeys(_importable_bases(kind))]
        args = attributes["args"]
        if isinstance(error, BaseExceptionGroup):
            attributes = {name: value for name, value in attributes.items() if name not in _OF_GROUPS}
        elif len(args) == 1 and isinstance(args[0], str) and args[0] == str(error):
            del attributes["args"]
        if isinstance(error, AttributeError):
            del attributes["obj"]  # a traceback reads it
        values = {
            name: stored for name, value in attributes.items() if (stored := self._store(name, value, text))
        }
        details |= {"values": values, "lost": sorted({*attributes, *lost_attributes(error)} - values.keys())}
        if isinstance(error, BaseExceptionGroup):
            members = error.exceptions[: max(self._nested_left, 1)]
            self._nested_left -= len(members)
            details["members"] = [*map(self.encode, members)]
        if error.__cause__ is not None and self._nested_left > 0:
            self._nested_left -= 1
            details["cause"] = self.encode(error.__cause__)
        return {key: detail for key, detail in details.items() if detail or key == "text"}

    def _store(self, name: str, value: Any, message: str) -> str:
        """Return the stored form of an attribute, or "" if it is not kept."""
        with suppress(NotStorable):
            simple = [_simple(each, message) for each in value] if name == "args" else _simple(value, message)
            stored = to_stored(simple, name, Any)
            if len(stored) <= self._characters_left and (value is None or not is_secret_name(name)):
                self._characters_left -= len(stored)
                return stored
        return ""


def _simple(value: Any, message: str) -> Any:
    """Return a number, a boolean, None or a short string, with its URLs redacted. Raises NotStorable.

    A string that names a credential is kept only if it is part of the message, which is stored anyway.
    """
    content = value.value if isinstance(value, Enum) else value
    if isinstance(content, str) and len(content) <= STRING_CHARACTERS_MAX:
        redacted = redact(content)
        has_credential = _AUTHORIZATION.search(redacted) or any(
            map(is_credential_name, _LABEL.findall(redacted))
        )
        if redacted in message or not has_credential:
            return value if redacted == content else redacted
    if content is None or isinstance(content, Number):
        return value
    raise NotStorable


def _importable_bases(kind: type) -> Iterator[str]:
    for base in kind.__bases__:
        yield from [class_name(base)] if find_class(class_name(base)) is base else _importable_bases(base)


def decode_failure(entry: Entry) -> StepFailed:
    """Return the exception of a failed step. Raises Halted if its error's class no longer exists."""
    name = entry.error.partition(":")[2].rpartition(".")[2]
    failure = StepFailed(entry.name, entry.attempts, f"{name}: {entry.data}" if entry.data else name)
    if entry.details:
        failure.__cause__ = _decode(
            entry, json.loads(entry.details) | {"class": entry.error, "text": entry.data}
        )
    else:
        failure.__cause__ = _with_only_text(look_up(entry.error), entry.data) or Exception(failure.cause)
    return failure


def _decode(step: Entry, details: dict[str, Any]) -> BaseException:
    name = details["class"]
    kinds, missing_name = [_find(step, each) for each in details.get("bases", [name])], ""
    if "bases" in details:
        # A function or a factory may have created the class several times, or not yet in this process.
        root = next(kind for kind in kinds if issubclass(kind, BaseException))
        namesakes = [kind for kind in subclasses_of(root) if class_name(kind) == name]
        kinds, missing_name = (namesakes[::-1], "") if namesakes else (kinds, name.partition(":")[2])
    values = {key: from_stored(stored, Any) for key, stored in details.get("values", {}).items()}
    members = [_decode(step, member) for member in details.get("members", ())]
    error: BaseException = rebuild(
        kinds, details["text"], values, details.get("lost", ()), members, missing_name
    )
    if "cause" in details:
        BaseException.__cause__.__set__(error, _decode(step, details["cause"]))  # type: ignore[union-attr]
    return error


def _find(step: Entry, name: str) -> Any:
    if (kind := find_class(name)) is None:
        raise Nondeterminism(
            f"nondeterminism: step {step.id} raised {name}, which this code cannot import. A worker with the"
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
