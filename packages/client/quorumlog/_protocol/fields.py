"""Typed access to the fields of received JSON. An invalid value raises a BadRequest naming the field."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Any, Final

from . import strict_json
from .errors import BadRequest

_TYPE_NAMES: Final = {
    str: "a string",
    bool: "true or false",
    int: "a whole number",
    float: "a fraction",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


def parse(text: str, where: str) -> object:
    """Parse JSON. `where` names it in error messages."""
    try:
        value: object = strict_json.parse(text)
    except ValueError as error:
        raise BadRequest(f"{where} is not JSON: {error}") from None
    return value


def parse_object(text: str, where: str) -> dict[str, object]:
    """Parse a JSON object. `where` names it in error messages."""
    value = parse(text, where)
    if not isinstance(value, dict):
        raise BadRequest(f"{where} must be an object, not {_TYPE_NAMES[type(value)]}")
    return value


class Fields:
    """A JSON object. Null fields count as missing, and unknown fields are ignored."""

    __slots__ = ("_values", "_where")

    def __init__(self, value: object, where: str) -> None:
        """Wrap an object. `where` names it in error messages; "" stands for the whole request."""
        if not isinstance(value, dict):
            raise BadRequest(f"{where or 'the body'} must be an object, not {_TYPE_NAMES[type(value)]}")
        self._values = value
        self._where = f"{where}." if where else ""

    @property
    def names(self) -> AbstractSet[str]:
        return self._values.keys()

    def path(self, name: str) -> str:
        """Return the full name of a field, for error messages."""
        return self._where + name

    def get(self, name: str) -> object:
        """Return a value of any type, or None if it is missing."""
        return self._values.get(name)

    def text(self, name: str) -> str:
        value = self._values.get(name)
        if value is None:
            return ""
        if not isinstance(value, str):
            raise self._type_error(name, "a string", value)
        return value

    def flag(self, name: str) -> bool:
        value = self._values.get(name)
        if value is None:
            return False
        if not isinstance(value, bool):
            raise self._type_error(name, "true or false", value)
        return value

    def number(self, name: str, largest: int) -> int:
        value = self._values.get(name)
        if value is None:
            return 0
        if type(value) is not int or not 0 <= value <= largest:
            raise self._type_error(name, f"a whole number from 0 to {largest}", value)
        return value

    def select(self, types: Mapping[str, type], largest: int) -> dict[str, Any]:
        """Return the fields listed in `types`. Each is a `str`, or an `int` up to `largest`."""
        selected: dict[str, Any] = {}
        for name, value in self._values.items():
            if (kind := types.get(name)) is str:
                selected[name] = value if type(value) is str else self.text(name)
            elif kind is int:
                selected[name] = self.number(name, largest)
        return selected

    def items(self, name: str) -> list[object]:
        value = self._values.get(name)
        if value is None:
            return []
        if not isinstance(value, list):
            raise self._type_error(name, "a list", value)
        return value

    def texts(self, name: str) -> list[str]:
        """Return a list of strings. null counts as an empty string."""
        texts = []
        for position, item in enumerate(self.items(name)):
            if item is not None and not isinstance(item, str):
                raise self._type_error(f"{name}[{position}]", "a string", item)
            texts.append(item or "")
        return texts

    def mapping(self, name: str) -> dict[str, object]:
        """Return the fields of an object. PHP encodes an empty object as a list."""
        value = self._values.get(name)
        if value is None or value == []:
            return {}
        if not isinstance(value, dict):
            raise self._type_error(name, "an object", value)
        return value

    def text_mapping(self, name: str) -> dict[str, str]:
        """Return an object whose values are strings, omitting null values."""
        texts = {}
        for key, value in self.mapping(name).items():
            if isinstance(value, str):
                texts[key] = value
            elif value is not None:
                raise self._type_error(f"{name}.{key}", "a string", value)
        return texts

    def _type_error(self, name: str, expected: str, value: object) -> BadRequest:
        # Do not show the value: it may be long, or a secret in the wrong place.
        actual = str(value) if type(value) is int and abs(value) < 10**20 else _TYPE_NAMES[type(value)]
        return BadRequest(f"{self.path(name)} must be {expected}, not {actual}")
