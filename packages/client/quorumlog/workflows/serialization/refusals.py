"""Stores the exception of a refused or failed step in the journal, and restores it.

A *refusal* is a `Refused` exception, with which a step declares that it did nothing and must not be retried.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from ..._protocol.entries import Entry
from ..._protocol.redaction import redact
from ...errors import Refused, RolledBack, StepFailed, find_refusals
from ...values import STANDARD_TYPES, Lost, NotStorable, from_stored, to_json, to_stored
from ..introspection.functions import look_up
from ..signals import Cancelled, Halted

TEXT_CHARACTERS_MAX: Final = 10_000

# Reserved keys among the stored attributes of a refusal.
_TYPED: Final = "<typed>"
"""The attributes that do not survive a JSON round trip, as [standard type name or "", stored form]."""
_LOST: Final = "<lost>"
"""The attributes that were not stored but have a class-level default."""
_BASES: Final = "<bases>"
"""The modules and names of the classes between the refusal's class and `Refused`."""


def text_of(error: BaseException) -> str:
    """Return the message of an error, in a form that can be stored."""
    text = error.reason if isinstance(error, RolledBack) else str(error)
    return text[:TEXT_CHARACTERS_MAX].encode(errors="replace").decode()


def describe_bug(error: BaseException) -> str:
    """Return the class and message of an error. For a group, describe the first member that is a bug."""
    if isinstance(error, BaseExceptionGroup):
        return describe_bug(min(error.exceptions, key=lambda inner: reason_to_roll_back(inner) is not None))
    return f"{type(error).__name__}: {redact(text_of(error))}"


def reason_to_roll_back(error: BaseException) -> str | None:
    """Return the reason if an error from a workflow's function means a rollback, and None for a bug."""
    refusals = find_refusals(error, lambda each: isinstance(each, StepFailed | RolledBack | Cancelled))
    return next(filter(None, map(text_of, refusals)), "") if refusals else None


def encode_class(error: BaseException) -> str:
    """Encode a refusal's class and storable attributes. Return "" for `Refused` itself.

    Raises Halted for a class that `decode_refusal` could not find.
    """
    kind = type(error).__bases__[1] if isinstance(error, _RecordedMessage) else type(error)
    if kind is Refused or not isinstance(error, Refused):
        return ""
    if _find(kind.__module__, kind.__qualname__) is not kind:
        raise Halted(
            f"a replay would not find exception class {kind.__qualname__}: define it once, at module level"
        )
    bases = [
        [base.__module__, base.__qualname__]
        for base in kind.__mro__[1:]
        if issubclass(base, Refused) and base is not Refused
    ]
    return json.dumps([kind.__module__, kind.__qualname__, _encode_attributes(error) | {_BASES: bases}])


def _encode_attributes(error: Refused) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    budget = TEXT_CHARACTERS_MAX
    for name, value in {"args": error.args, **vars(error)}.items():
        type_name, text = _encode_attribute(name, value)
        if not text or len(text) > budget:
            if name != "args" and hasattr(type(error), name):
                fields.setdefault(_LOST, []).append(name)
        elif type_name is None:
            fields[name], budget = json.loads(text), budget - len(text)
        else:
            fields.setdefault(_TYPED, {})[name], budget = [type_name, text], budget - len(text)
    return fields


def _encode_attribute(name: str, value: Any) -> tuple[str | None, str]:
    """Return an attribute's type name (None for plain JSON) and text ("" if it cannot be stored)."""
    with suppress(NotStorable):
        return None, to_json(value, name, Any)
    type_name = type(value).__name__ if type(value) in STANDARD_TYPES.values() else ""
    with suppress(NotStorable):
        return type_name, to_stored(value, name, STANDARD_TYPES.get(type_name, Any), is_input=True)
    return None, ""


def decode_refusal(entry: Entry) -> Refused:
    """Return the exception of a refused step. Raises Halted if its class no longer exists."""
    if not entry.error:
        return Refused(entry.data)
    module, name, fields = json.loads(entry.error)
    kind = _find_nearest([(module, name), *fields.pop(_BASES)]) if _BASES in fields else _find(module, name)
    if kind is None:
        raise Halted(
            f"nondeterminism: step {entry.id} raised {name}, and this code has no such subclass of Refused."
            " A worker with the old code can resume it"
        )
    for key, (type_name, text) in fields.pop(_TYPED, {}).items():
        fields[key] = from_stored(text, STANDARD_TYPES.get(type_name, Any))
    for key in fields.pop(_LOST, ()):
        fields[key] = Lost(f"the {key} attribute of {name} is too large or not JSON-serializable")
    args = tuple(fields.pop("args", [entry.data]))
    error = _create(kind, args, fields)
    with suppress(Exception):
        if text_of(error) == entry.data:
            return error
    return _create(_with_message(kind), args, fields | {"_recorded_message": entry.data})


def _create(kind: type[Refused], args: tuple[Any, ...], attributes: dict[str, Any]) -> Refused:
    error = kind.__new__(kind)  # the constructor's arguments may differ from `args`
    object.__setattr__(error, "args", args)  # it may be a frozen dataclass
    vars(error).update(attributes)
    return error


class _RecordedMessage:
    """A mixin for a refusal whose own `__str__` needs attributes that are not in the journal."""

    _recorded_message: str

    def __str__(self) -> str:
        return self._recorded_message


def _with_message(kind: type[Refused]) -> type[Refused]:
    """Return a subclass of the same name whose `__str__` returns the recorded message."""
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return type(kind.__name__, (_RecordedMessage, kind), names)


def failure_fields(error: Exception) -> dict[str, Any]:
    """Return the entry fields for a step whose last attempt failed with `error`."""
    kind = type(error)
    return {
        "kind": "failed",
        "data": redact(text_of(error)),
        "error": f"{kind.__module__}:{kind.__qualname__}",
        "unsure": 1,
    }


def decode_failure(entry: Entry) -> StepFailed:
    name = entry.error.partition(":")[2].rpartition(".")[2]
    failure = StepFailed(entry.name, entry.attempts, f"{name}: {entry.data}" if entry.data else name)
    failure.__cause__ = _restore(look_up(entry.error), entry.data) or Exception(failure.cause)
    return failure


def _restore(kind: object, text: str) -> Exception | None:
    """Return an exception of this class with only a message, or None if it needs its attributes."""
    if isinstance(kind, type) and issubclass(kind, Exception):
        with suppress(Exception):
            error = kind.__new__(kind)
            error.args = (text,)
            str(error)
            return error
    return None


def _find_nearest(classes: Sequence[Sequence[str]]) -> type[Refused] | None:
    """Return a refusal's class, or its nearest base if the class exists only once the step has run.

    A replay does not run the step, so it cannot catch such a class, but it can catch a base class.
    """
    for module, name in classes:
        kind = _find(module, name)
        if kind is not None or (module in sys.modules and "<locals>" not in name):
            return kind
    return Refused


def _find(module: str, name: str) -> type[Refused] | None:
    """Return the newest subclass with this name, preferably from this module. This imports nothing."""
    candidates = [kind for kind in _subclasses(Refused) if kind.__qualname__ == name]
    return max(reversed(candidates), key=lambda kind: kind.__module__ == module, default=None)


def _subclasses(kind: type[Refused]) -> Iterator[type[Refused]]:
    for subclass in kind.__subclasses__():
        if not issubclass(subclass, _RecordedMessage):
            yield subclass
        yield from _subclasses(subclass)
