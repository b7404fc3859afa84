"""Replaces a library's subclass of a plain type by that type, if it cannot be stored as it is.

Drivers return such values where their users expect a `str`, a `dict` or a `UUID`, and never name the class.
The application's own subclasses are left alone, since it may test for them.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from copy import copy
from operator import is_
from typing import Any, Final
from uuid import UUID

from .classes import is_library_class
from .parts import parts_of, set_field

_LOOKUPS: Final = ("__getitem__", "__contains__", "__missing__", "get", "__iter__", "__eq__")
_PLAIN_TYPES: Final[Mapping[type, tuple[Callable[[Any], Any], tuple[str, ...]]]] = {
    str: (str.__str__, _LOOKUPS),
    UUID: (lambda value: UUID(int=value.int), ()),
    dict: (dict, (*_LOOKUPS, "__getattr__")),
    list: (list, _LOOKUPS),
}
"""For each type: the conversion, and the methods by which an equal value could still answer differently."""


class PlainForms:
    """Makes the replacements in one value. What holds a replaced part is copied, and not changed."""

    def __init__(self, is_storable: Callable[[Any], bool]) -> None:
        self._is_storable = is_storable
        self._known: dict[int, tuple[Any, Any]] = {}
        """Each subclass's instance and its replacement, by id. Rows share the names of their columns."""

    def replace(self, value: Any) -> Any:
        if isinstance(value, (*_PLAIN_TYPES,)) and type(value) not in _PLAIN_TYPES:
            if id(value) not in self._known:
                self._known[id(value)] = value, self._plain_form(value)
            value = self._known[id(value)][1]
        if isinstance(value, list | tuple | set | frozenset | deque | Mapping):
            return self._replace_items(value)
        record = value
        for name, part in (parts_of(value) or {}).items():
            if (new_part := self.replace(part)) is not part:
                record = copy(record)
                if name in getattr(record, "__dict__", ()):  # an ORM's descriptor would tell its session
                    vars(record)[name] = new_part
                else:
                    set_field(record, name, new_part)
        return record

    def _plain_form(self, value: Any) -> Any:
        kind, base = type(value), next(base for base in _PLAIN_TYPES if isinstance(value, base))
        convert, lookups = _PLAIN_TYPES[base]
        if is_library_class(kind) and all(
            getattr(kind, name, 0) is getattr(base, name, 0) for name in lookups
        ):
            plain = convert(value)
            if plain == value and str(plain) == str(value) and not self._is_storable(value):
                return plain
        return value

    def _replace_items(self, collection: Any) -> Any:
        kind: Any = type(collection)
        items = [*collection.items()] if isinstance(collection, Mapping) else [*collection]
        new_items = [*map(self.replace, items)]
        if all(map(is_, items, new_items, strict=True)):
            return collection
        if kind in (dict, OrderedDict, defaultdict, Counter):
            (mapping := copy(collection)).clear()
            mapping.update(dict(new_items))
            return mapping
        if kind is deque:
            return deque(new_items, collection.maxlen)
        if kind in (list, tuple, set, frozenset):
            return kind(new_items)
        return kind._make(new_items) if hasattr(kind, "_field_defaults") else collection
