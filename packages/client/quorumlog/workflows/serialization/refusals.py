"""Stores the exception of a refused step in the journal, and restores it.

A *refusal* is a `Refused` exception, with which a step declares that it did nothing and must not be retried.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from ..._protocol.entries import FORMAT_VALUES, Entry
from ..._protocol.redaction import redact
from ..._protocol.stored_text import has_shape
from ...errors import Refused, RolledBack, StepFailed, find_refusals
from ...values import InvalidValue, NotStorable, from_stored, to_stored
from ...values.classes import find_class
from ...values.migrations import STANDARD_TYPES
from ..signals import Cancelled, Halted, Nondeterminism
from .exceptions import (
    CAUSE,
    TEXT_CHARACTERS_MAX,
    attributes_of,
    class_of,
    lost_attributes,
    rebuild,
    subclasses_of,
    text_of,
)
from .failures import Encoder, decode_error

# Reserved keys among the stored attributes of a refusal.
_TYPED: Final = "<typed>"
"""The attributes that are more than JSON, as ["", stored form]. Up to 0.13.0, a type could come first."""
_LOST: Final = "<lost>"
"""Why each other attribute was not stored. Release 0.14.0 wrote a list of their names."""
_BASES: Final = "<bases>"
"""The modules and names of the classes between the refusal's class and `Refused`."""


def describe_bug(error: BaseException) -> str:
    """Return the class and message of an error. For a group, describe the first member that is a bug."""
    if isinstance(error, BaseExceptionGroup):
        return describe_bug(min(error.exceptions, key=lambda inner: reason_to_roll_back(inner) is not None))
    return f"{type(error).__name__}: {redact(text_of(error))}"


def reason_to_roll_back(error: BaseException) -> str | None:
    """Return the reason if an error from a workflow's function means a rollback, and None for a bug."""
    refusals = find_refusals(error, lambda each: isinstance(each, StepFailed | RolledBack | Cancelled))
    return next(filter(None, map(text_of, refusals)), "") if refusals else None


def refusal_fields(error: BaseException) -> dict[str, str]:
    """Return the entry fields that keep more of a refusal than its message. Raises Halted.

    Its cause, and any other error in it, keeps only its class. `raise Refused(...) from error` is how a
    program hides a message, which may quote its input.
    """
    if not isinstance(error, Refused) or (class_of(error) is Refused and error.__cause__ is None):
        return {}
    inner = {name: each for name, each in attributes_of(error).items() if isinstance(each, BaseException)}
    errors = Encoder(only_classes=True).encode_all({CAUSE: error.__cause__} | inner)
    return {"error": _encode_class(error), "details": json.dumps({"format": FORMAT_VALUES, "errors": errors})}


def _encode_class(error: Refused) -> str:
    """Encode a refusal's class and storable attributes. Return "" for `Refused` itself.

    Raises Halted for a class that `decode_refusal` could not find.
    """
    kind = class_of(error)
    if kind is Refused:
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
    budget, lost = TEXT_CHARACTERS_MAX, dict(lost_attributes(error))
    for name, value in attributes_of(error).items():
        stored = ""
        with suppress(NotStorable):
            stored = to_stored([*value] if name == "args" else value, name, Any)
        if not 0 < len(stored) <= budget:
            if name != "args":  # the message stands in for those
                lost[name] = "large" if stored else "unstorable"
        elif has_shape(stored):
            fields.setdefault(_TYPED, {})[name], budget = ["", stored], budget - len(stored)
        else:
            fields[name], budget = json.loads(stored), budget - len(stored)
    return fields | {_LOST: lost} if lost else fields


def decode_refusal(entry: Entry) -> Refused:
    """Return the exception of a refused step. Raises Halted if its class no longer exists."""
    errors = {}
    for key, details in json.loads(entry.details or "{}").get("errors", {}).items():
        with suppress(Nondeterminism):  # few workflows read these, so a class that is gone must not halt them
            errors[key] = decode_error(details, entry.id, is_equal=True)
    if not entry.error:
        return rebuild([Refused], entry.data, errors, {}, step=entry.id, is_equal=True)
    module, name, fields = json.loads(entry.error)
    kind = _find_nearest([(module, name), *fields.pop(_BASES, ())])
    if kind is None:
        raise Nondeterminism(
            f"nondeterminism: step {entry.id} raised {name}, and this code has no such subclass of Refused."
            " A worker with the old code can resume it"
        )
    for key, (type_name, text) in fields.pop(_TYPED, {}).items():
        fields[key] = from_stored(text, STANDARD_TYPES.get(type_name, Any))
    lost = fields.pop(_LOST, {})
    lost = {key: lost[key] for key in lost if key not in errors} if errors else lost
    return rebuild([kind], entry.data, fields | errors, lost, step=entry.id, is_equal=bool(entry.details))


def encode_for_parent(error: BaseException) -> str:
    """Encode the refusal with which a workflow's function has ended. Return "" if its reason says it all."""
    with suppress(Halted):  # no parent would find its class
        for refusal in find_refusals(error)[:1]:
            return json.dumps(fields) if (fields := refusal_fields(refusal)) else ""
    return ""


def with_childs_class(outcome: Entry) -> Entry:
    """Return the outcome of a step whose child has refused, as if the step itself had raised that."""
    fields = json.loads(outcome.metadata)
    return outcome._replace(error=fields["error"], details=fields["details"], metadata="")


def can_decode(outcome: Entry) -> bool:
    with suppress(Halted, InvalidValue):
        return decode_refusal(outcome) is not None
    return False


def _find_nearest(classes: Sequence[Sequence[str]]) -> type[Refused] | None:
    """Return a refusal's class, or its nearest base if the class exists only once the step has run.

    A replay does not run the step, so it cannot catch such a class, but it can catch a base class.
    """
    for module, name in classes:
        find_class(f"{module}:{name}")  # imports the module, which the workflow may otherwise do later
        kind = _find(module, name)
        if kind is not None or "<locals>" not in name:
            return kind
    return Refused


def _find(module: str, name: str) -> type[Refused] | None:
    """Return the newest subclass with this name, preferably from this module."""
    candidates = [kind for kind in subclasses_of(Refused) if kind.__qualname__ == name]
    return max(reversed(candidates), key=lambda kind: kind.__module__ == module, default=None)
