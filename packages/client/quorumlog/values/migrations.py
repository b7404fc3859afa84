"""Support for values in which releases up to 0.12.0 marked a part as lost because JSON would change it.

New values are never marked. An open workflow may pass a lost part along and must still finish, so the part
keeps its mark wherever it goes.
"""

from __future__ import annotations

from typing import Any

from .parts import is_model, replace, walk
from .stand_ins import Lost


class LostPart(Lost):
    """A lost part of a stored value. If it was a subclass of a model, the base model's fields still work."""

    def __init__(self, reason: str, stored: Any) -> None:
        super().__init__(reason)
        self._stored = stored

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__") and is_model(self._stored) and name in type(self._stored).model_fields:
            return getattr(self._stored, name)
        return super().__getattr__(name)


def without_lost_parts(value: Any) -> Any:
    """Return a value in which each lost part is replaced by the stored data that it hides."""
    for path, part in walk(value):
        if isinstance(part, LostPart):
            value = replace(value, path, lambda lost: without_lost_parts(lost._stored))
    return value
