"""Stores the exception of a refused step in the journal, and restores it.

A *refusal* is a `Refused` exception, with which a step declares that it did nothing and must not be retried.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from ..._protocol.entries import Entry
from ..._protocol.redaction import redact
from ..._protocol.stored_text import has_shape
from ...errors import Refused, RolledBack, StepFailed, find_refusals
from ...values import NotStorable, from_stored, to_stored
from ...values.classes import find_class
from ...values.migrations import STANDARD_TYPES
from ..signals import Cancelled, Halted, Nondeterminism
from .exceptions import (
    TEXT_CHARACTERS_MAX,
    attributes_of,
    class_of,
    lost_attributes,
    rebuild,
    subclasses_of,
    text_of,
)

# Reserved keys among the stored attributes of a refusal.
_TYPED: Final = "<typed>"
"""The attributes that are more than JSON, as ["", stored form]. Up to 0.13.0, a type could come first."""
_LOST: Final = "<lost>"
"""The names of the attributes that were not stored."""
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


def encode_class(error: BaseException) -> str:
    """Encode a refusal's class and storable attributes. Return "" for `Refused` itself.

    Raises Halted for a class that `decode_refusal` could not find.
    """
    kind = class_of(error)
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
    budget, lost = TEXT_CHARACTERS_MAX, [*lost_attributes(error)]
    for name, value in attributes_of(error).items():
        stored = ""
        with suppress(NotStorable):
            stored = to_stored([*value] if name == "args" else value, name, Any)
        if not 0 < len(stored) <= budget:
            lost += [name] if name != "args" else []  # the message stands in for those
        elif has_shape(stored):
            fields.setdefault(_TYPED, {})[name], budget = ["", stored], budget - len(stored)
        else:
            fields[name], budget = json.loads(stored), budget - len(stored)
    return fields | {_LOST: lost} if lost else fields


def decode_refusal(entry: Entry) -> Refused:
    """Return the exception of a refused step. Raises Halted if its class no longer exists."""
    if not entry.error:
        return Refused(entry.data)
    module, name, fields = json.loads(entry.error)
    kind = _find_nearest([(module, name), *fields.pop(_BASES, ())])
    if kind is None:
        raise Nondeterminism(
            f"nondeterminism: step {entry.id} raised {name}, and this code has no such subclass of Refused."
            " A worker with the old code can resume it"
        )
    for key, (type_name, text) in fields.pop(_TYPED, {}).items():
        fields[key] = from_stored(text, STANDARD_TYPES.get(type_name, Any))
    lost = fields.pop(_LOST, ())
    refusal: Refused = rebuild([kind], entry.data, fields, lost)
    return refusal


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
