"""Values as releases up to 0.13.0 stored them: JSON, and a list of *corrections* in place of a shape.

    {"202": 98, "400": 2}
    [[[], "keys", []]]

A correction has the path of a part, a kind and a detail. `unconverted` ignores the annotation, `keys` parses
the keys of a dict except those listed, `type` converts to a standard type, and `lost` marks a `LostPart`.
"""

import json
from collections.abc import Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final, NoReturn
from uuid import UUID

from .codec import from_json
from .equality import JSON_TYPES
from .errors import NotStorable
from .parts import is_model, replace, walk

STANDARD_TYPES: Final[dict[str, type]] = {
    kind.__name__: kind for kind in (date, datetime, time, timedelta, Decimal, UUID, set, frozenset)
}
"""The types that a correction can name."""


def decode_corrected(text: str, corrections: Sequence[Any], annotation: Any) -> Any:
    """Decode JSON, and apply its corrections. Raises InvalidValue."""
    if corrections and corrections[0][1] == "unconverted":
        annotation = Any
    value = None if text == "null" else from_json(text, annotation)
    for path, kind, detail in reversed(corrections):  # parts before their containers
        value = replace(value, path, partial(_correct, kind, detail))
    return value


def _correct(kind: str, detail: Any, part: Any) -> Any:
    """Apply a correction. A reader with a different annotation may already have converted the part."""
    if kind == "lost":
        return part if isinstance(part, LostPart) else LostPart(detail, part)
    if kind == "keys" and isinstance(part, dict):
        strings = frozenset(detail)
        keys = (json.loads(key) if isinstance(key, str) and key not in strings else key for key in part)
        return RestoredKeys(zip(keys, part.values(), strict=True))
    if kind == "type" and part is not None and type(part) in JSON_TYPES:
        return from_json(json.dumps(part), STANDARD_TYPES[detail])
    return part


class LostPart:
    """A stand-in for a part that JSON changed, and that releases up to 0.12.0 marked as lost. Any use raises.

    If it was a subclass of a model, the base model's fields still work. An open workflow may pass it along
    and must still finish, so it keeps its mark wherever it goes.
    """

    def __init__(self, reason: str, stored: Any) -> None:
        self._reason, self._stored = reason, stored

    def __repr__(self) -> str:
        return f"<not stored: {self._reason}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # `copy` and others look for optional methods
            raise AttributeError(name)
        is_field = is_model(self._stored) and name in type(self._stored).model_fields
        return getattr(self._stored, name) if is_field else self._fail()

    def _fail(self, *_: object) -> NoReturn:
        raise NotStorable(f"this value was not stored, and cannot be used: {self._reason}")

    # Unlisted operators already raise TypeError.
    __bool__ = __eq__ = __hash__ = __str__ = __format__ = __iter__ = __len__ = __getitem__ = _fail


def without_lost_parts(value: Any) -> Any:
    """Return a value in which each lost part is replaced by the stored data that it hides."""
    for path, part in walk(value):
        if isinstance(part, LostPart):
            value = replace(value, path, lambda lost: without_lost_parts(lost._stored))
    return value


class RestoredKeys(dict[Any, Any]):
    """A dict whose keys were not all strings. Each key also matches its JSON string, such as `"7"` for 7."""

    def _key(self, key: Any) -> Any:
        if not isinstance(key, str) or super().__contains__(key):
            return key
        try:
            parsed = json.loads(key)
            return parsed if not isinstance(parsed, str) and super().__contains__(parsed) else key
        except TypeError, ValueError:
            return key

    def __contains__(self, key: object) -> bool:
        return super().__contains__(self._key(key))

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(self._key(key))

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(self._key(key), value)

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(self._key(key))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, dict) or len(other) != len(self):
            return False
        return super().__eq__({self._key(key): item for key, item in other.items()})

    def __ne__(self, other: object) -> bool:
        return not self == other

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(self._key(key), default)

    def pop(self, key: Any, *default: Any) -> Any:
        return super().pop(self._key(key), *default)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        return super().setdefault(self._key(key), default)
