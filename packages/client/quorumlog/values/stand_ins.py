"""Stand-ins that a workflow receives for parts of a value that JSON changed."""

from __future__ import annotations

import json
from typing import Any, NoReturn

from .errors import NotStorable


class Lost:
    """A stand-in for data that was not stored, such as an attribute of a refusal. Any use raises."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def __repr__(self) -> str:
        return f"<not stored: {self._reason}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # `copy` and others look for optional methods
            raise AttributeError(name)
        return self._fail()

    def _fail(self, *_: object) -> NoReturn:
        raise NotStorable(f"this value was not stored, and cannot be used: {self._reason}")

    # Unlisted operators already raise TypeError.
    __bool__ = __eq__ = __hash__ = __str__ = __format__ = __iter__ = __len__ = __getitem__ = _fail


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
