"""Records why a step was refused or has failed, and restores the exception from the journal."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from .._protocol.entries import Entry
from .._protocol.redaction import redact
from ..errors import Refused, RolledBack, StepFailed
from ..values import NotStorable, to_json
from .identity import look_up
from .signals import Cancelled, Halted

TEXT_CHARACTERS_MAX: Final = 10_000


def text_of(error: BaseException) -> str:
    """Return the message of an error, in a form that can be stored."""
    text = error.reason if isinstance(error, RolledBack) else str(error)
    return text[:TEXT_CHARACTERS_MAX].encode(errors="replace").decode()


def describe_bug(error: BaseException) -> str:
    """Return the class and message of an error. For a group, those of its first member that is a bug."""
    if isinstance(error, BaseExceptionGroup):
        return describe_bug(min(error.exceptions, key=lambda each: reason_to_roll_back(each) is not None))
    return f"{type(error).__name__}: {redact(text_of(error))}"


def reason_to_roll_back(error: BaseException) -> str | None:
    """Return the reason if an error from a workflow's function means a rollback, and None for a bug.

    `asyncio.TaskGroup` wraps refusals in a group.
    """
    if isinstance(error, BaseExceptionGroup):
        reasons = [reason_to_roll_back(each) for each in error.exceptions]
        return None if None in reasons else next(filter(None, reasons), "")
    return text_of(error) if isinstance(error, Refused | StepFailed | RolledBack | Cancelled) else None


def encode_class(error: Exception) -> str:
    """Return the class of a refusal with those of its attributes that are JSON; "" for `Refused` itself.

    Raises Halted for a class that `decode_refusal` could not find.
    """
    kind = type(error)
    if kind is Refused or not isinstance(error, Refused):
        return ""
    if _find(kind.__module__, kind.__qualname__) is not kind:
        raise Halted(
            f"a replay could not find the exception {kind.__qualname__}: define it once, in a module"
        )
    fields, room = {}, TEXT_CHARACTERS_MAX
    for name, value in {"args": error.args, **vars(error)}.items():
        with suppress(NotStorable):
            if len(text := to_json(value, name, Any)) <= room:
                fields[name], room = json.loads(text), room - len(text)
    return json.dumps([kind.__module__, kind.__qualname__, fields])


def decode_refusal(entry: Entry) -> Refused:
    """Return the exception of a refused step. Raises Halted if its class no longer exists."""
    if not entry.error:
        return Refused(entry.data)
    module, name, fields = json.loads(entry.error)
    kind = _find(module, name)
    if kind is None:
        raise Halted(
            f"nondeterminism: step {entry.id} raised {name}, and this code has no such subclass of Refused."
            " A worker with the old code can resume it"
        )
    error = kind.__new__(kind)  # its constructor may take other arguments than it keeps
    error.args = tuple(fields.pop("args", [entry.data]))
    vars(error).update(fields)
    return error


def failure_fields(error: Exception) -> dict[str, Any]:
    """Return the fields of the entry for a step whose last attempt has ended with `error`."""
    kind = type(error)
    return {
        "kind": "failed",
        "data": redact(text_of(error)),
        "error": f"{kind.__module__}:{kind.__qualname__}",
        "unsure": 1,
    }


def decode_failure(entry: Entry) -> StepFailed:
    """Return the exception of a step that has failed."""
    name = entry.error.partition(":")[2].rpartition(".")[2]
    failure = StepFailed(entry.name, entry.attempts, f"{name}: {entry.data}" if entry.data else name)
    failure.__cause__ = _restore(look_up(entry.error), entry.data) or Exception(failure.cause)
    return failure


def _restore(kind: object, text: str) -> Exception | None:
    """Return an exception of this class with only its message; None if it needs its attributes."""
    if isinstance(kind, type) and issubclass(kind, Exception):
        with suppress(Exception):
            error = kind.__new__(kind)
            error.args = (text,)
            str(error)
            return error
    return None


def _find(module: str, name: str) -> type[Refused] | None:
    """Return the newest subclass of this name, preferably from this module. This imports nothing."""
    found = [kind for kind in _subclasses(Refused) if kind.__qualname__ == name]
    return max(reversed(found), key=lambda kind: kind.__module__ == module, default=None)


def _subclasses(kind: type[Refused]) -> Iterator[type[Refused]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
