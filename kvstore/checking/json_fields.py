"""Reads the fields of a JSON object from an untrusted source."""

import base64
from typing import Any, Final

NUMBER_MAX: Final = 2**63 - 1


class FieldError(ValueError):
    """A JSON field is missing or invalid. The caller adds the line number."""

    def __init__(self, field: str, text: str) -> None:
        super().__init__(text)
        self.field = field


class Fields:
    """A JSON object whose fields are consumed one by one. Leftover fields are errors: ignoring a misspelt
    field would silently apply the default."""

    def __init__(self, value: Any, path: str) -> None:
        if not isinstance(value, dict):
            raise FieldError(path, "is not a JSON object")
        self._unread: dict[str, Any] = value
        self.path = path

    def has(self, name: str) -> bool:
        return name in self._unread

    def number(self, name: str, *, low: int = 0, default: int | None = None) -> int:
        value = self._take(name, default)
        if not isinstance(value, int) or isinstance(value, bool):
            raise FieldError(self._field_path(name), "is not a whole number")
        if not low <= value <= NUMBER_MAX:
            raise FieldError(self._field_path(name), f"must be between {low} and 2^63-1")
        return value

    def text(self, name: str, default: str | None = None) -> str:
        value = self._take(name, default)
        if not isinstance(value, str):
            raise FieldError(self._field_path(name), "is not a string")
        return value

    def flag(self, name: str, *, is_required: bool = False) -> bool:
        value = self._take(name, None if is_required else False)
        if not isinstance(value, bool):
            raise FieldError(self._field_path(name), "is neither true nor false")
        return value

    def data(self, name: str, default: bytes | None = None) -> bytes:
        """Return bytes, given either as a string (encoded as UTF-8) or as {"base64": "..."}."""
        if default is not None and name not in self._unread:
            return default
        value = self._take(name, None)
        try:
            if isinstance(value, str):
                return value.encode()
            if isinstance(value, dict) and value.keys() == {"base64"}:
                return base64.b64decode(value["base64"], validate=True)
        except UnicodeEncodeError:
            raise FieldError(self._field_path(name), 'has a lone surrogate; use {"base64": ...}') from None
        except TypeError, ValueError:
            raise FieldError(self._field_path(name), "is not base64") from None
        raise FieldError(self._field_path(name), 'is neither a string nor {"base64": ...}')

    def base64(self, name: str, default: bytes | None = None) -> bytes:
        """Return bytes from base64, as in etcd's JSON."""
        if default is not None and name not in self._unread:
            return default
        text = self.text(name)
        try:
            return base64.b64decode(text, validate=True)
        except ValueError:
            raise FieldError(self._field_path(name), "is not base64") from None

    def object(self, name: str) -> Fields:
        return Fields(self._take(name, None), self._field_path(name))

    def objects(self, name: str, count_max: int) -> list[Fields]:
        """Return a list of objects, which is empty if the field is missing."""
        value = self._take(name, [])
        path = self._field_path(name)
        if not isinstance(value, list):
            raise FieldError(path, "is not a list")
        if len(value) > count_max:
            raise FieldError(path, f"has more than {count_max} items")
        return [Fields(item, f"{path}[{i}]") for i, item in enumerate(value)]

    def end(self) -> None:
        for name in self._unread:
            raise FieldError(self._field_path(name[:60]), "is not recognized")

    def _take(self, name: str, default: Any) -> Any:
        value = self._unread.pop(name, default)
        if value is None:
            raise FieldError(self._field_path(name), "is missing")
        return value

    def _field_path(self, name: str) -> str:
        return f"{self.path}.{name}" if self.path else name
