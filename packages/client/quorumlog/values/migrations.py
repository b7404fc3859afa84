"""Reads the placeholders that releases up to 0.12.0 stored for the parts of a value that JSON would change.

No value gets a new one. An open workflow may pass on one that it has read, and must still end, so that one
stays a placeholder wherever it goes.
"""

from __future__ import annotations

from typing import Any

from .parts import is_model, replace, walk
from .stand_ins import Lost


class Placeholder(Lost):
    """A lost part of a stored value. For a subclass of a model, the model's own fields can be read."""

    def __init__(self, reason: str, arrived: Any) -> None:
        super().__init__(reason)
        self._arrived = arrived

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__") and is_model(self._arrived) and name in type(self._arrived).model_fields:
            return getattr(self._arrived, name)
        return super().__getattr__(name)


def without_placeholders(value: Any) -> Any:
    """Return a value in which each placeholder is replaced by the stored data that it hides."""
    for path, part in walk(value):
        if isinstance(part, Placeholder):
            value = replace(value, path, lambda placeholder: without_placeholders(placeholder._arrived))
    return value
