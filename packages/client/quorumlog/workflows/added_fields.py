"""Compares a step's arguments with a digest from before a deploy added fields to their classes.

A field does not count if the recorded step did not have it, and it has its default. The journal says which
fields a step had (`Entry.fields`), so a changed default still counts. If it does not say, as in an old
entry or after a class was renamed, a bounded number of combinations is tried.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import combinations, islice
from typing import Any, Final

from .._protocol.entries import Entry
from .digests import VALUES_MAX, Digest, Field, descendants, field_names, field_tag

STEP_TRIES_MAX: Final = 1_000
REPLAY_TRIES_MAX: Final = 10_000
"""How many combinations are tried for one step, and for one replay. Each blocks the event loop briefly."""


class AddedFields:
    """What one replay has found out about the fields that were added."""

    def __init__(self, recorded: Sequence[Entry]) -> None:
        self._texts = {entry.arguments for entry in recorded}
        self._found: dict[frozenset[Field], None] = {}
        """The combinations that have explained a recorded digest. They probably explain others."""
        self._tries_left = REPLAY_TRIES_MAX

    def variants(self, digest: Digest, recorded: Entry) -> dict[str, Digest]:
        """Return what a digest may have been when a step was recorded, by stored form, likeliest first."""
        found = {digest.text_like(recorded.arguments): digest}
        if recorded.arguments in found:
            return found
        unknown = [field for field in _with_defaults(digest) if field_tag(field) not in recorded.fields]
        for fields in self._combinations(unknown) if unknown else ():
            variant = digest.without(fields)
            found.setdefault(text := variant.text_like(recorded.arguments), variant)
            if text in self._texts and found[text] is variant:
                self._found[fields] = None
            if text == recorded.arguments:
                break
        return found

    def _combinations(self, unknown: Sequence[Field]) -> Iterator[frozenset[Field]]:
        yield frozenset(unknown)
        yield from [fields.intersection(unknown) for fields in self._found]
        for fields in islice(_subsets(unknown), min(STEP_TRIES_MAX, self._tries_left)):
            self._tries_left -= 1
            yield frozenset(fields)


def _subsets(fields: Sequence[Field]) -> Iterator[Sequence[Field]]:
    """Yield proper subsets. New fields are usually few, or declared next to each other."""
    for size in range(1, len(fields)):
        yield from (fields[start : start + size] for start in range(len(fields) - size + 1))
    for size in range(2, len(fields)):
        yield from combinations(fields, size)


def _with_defaults(digest: Digest) -> list[Field]:
    """Return the fields that have their default wherever they occur in the arguments."""
    found: dict[Field, bool] = {}
    for argument in digest.arguments:
        for value in (argument, *descendants(argument, limit=10 * VALUES_MAX)):  # they may have made it large
            kind: type = type(value)
            for name in field_names(kind):
                found[kind, name] = found.get((kind, name), True) and _has_default(value, name)
    return [field for field, has_default in found.items() if has_default]


def _has_default(value: Any, name: str) -> bool:
    """A factory such as `uuid4` may return anything, so any value counts as its default."""
    kind = type(value)
    if isinstance(value, tuple):
        default = kind._field_defaults.get(name, dataclasses.MISSING)
    else:
        field = getattr(kind, "__pydantic_fields__", {}).get(name) or kind.__dataclass_fields__[name]
        is_set = name in getattr(value, "__pydantic_fields_set__", (name,))
        factory = field.default_factory
        if not is_set or (callable(factory) and factory not in (list, dict, set, tuple)):
            return True
        default = factory() if callable(factory) else field.default
    with suppress(Exception):  # a comparison may raise anything, as that of arrays does
        return bool(getattr(value, name) == default)
    return False
