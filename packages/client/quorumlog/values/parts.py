"""Traversal and replacement of a value's items and fields."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import lru_cache
from typing import Any

type Path = tuple[str | int, ...]
"""A path to a part of a value, made of field names, string keys and, for anything else, positions."""


def is_model(value: Any) -> bool:
    """Return whether a value is a pydantic model, without importing pydantic."""
    return hasattr(value, "__pydantic_fields_set__") and not isinstance(value, type)


def parts_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the items or fields of a value, or None if it is not composite."""
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, Mapping):
        return value
    if is_model(value):
        fields = {name: getattr(value, name, None) for name in type(value).__pydantic_fields__}
        for name in ("__pydantic_extra__", "__pydantic_private__"):  # a row that SQLModel loads has neither
            fields |= getattr(value, name, None) or {}
        return fields
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def path_key(key: Any, position: int) -> str | int:
    """Return the element of a `Path` that leads to one of `parts_of`."""
    return key if isinstance(key, str) else position


def format_path(value: Any, path: Path) -> str:
    """Format a path for a message, omitting dict keys since they are data: `.lines[2].price`."""
    place = ""
    for step in path:
        parts = parts_of(value) or {}
        place += (
            "[...]" if isinstance(value, Mapping) else f".{step}" if isinstance(step, str) else f"[{step}]"
        )
        value = parts[step] if isinstance(step, str) else [*parts.values()][step]
    return place


def walk(value: Any, path: Path = (), enclosing: tuple[int, ...] = ()) -> Iterator[tuple[Path, Any]]:
    """Yield a value and all its parts. `enclosing` holds the ids of its ancestors, to break cycles."""
    if id(value) not in enclosing:
        yield path, value
        for position, (key, part) in enumerate((parts_of(value) or {}).items()):
            yield from walk(part, (*path, path_key(key, position)), (*enclosing, id(value)))


def replace(value: Any, path: Sequence[str | int], change: Callable[[Any], Any]) -> Any:
    """Return a copy of a value with `change(part)` for the part at a path. A missing field counts as None."""
    if not path:
        return change(value)
    parts, step = parts_of(value), path[0]
    if parts is None or (isinstance(step, int) and step >= len(parts)):
        return value
    if isinstance(value, list | tuple):
        items = [
            replace(item, path[1:], change) if index == step else item for index, item in enumerate(value)
        ]
        return getattr(value, "_make", type(value))(items)
    key = [*parts][step] if isinstance(step, int) else step
    part, value = replace(parts.get(key), path[1:], change), copy(value)
    if isinstance(value, dict):
        value[key] = part
    else:
        set_field(value, key, part)
    return value


def set_field(record: Any, name: str, part: Any) -> None:
    """Set a field of a model or a dataclass, even if that is frozen or validates assignments."""
    if is_model(record) and name in record.__private_attributes__:
        record.__pydantic_private__[name] = part
    elif is_model(record) and name in (getattr(record, "__pydantic_extra__", None) or ()):
        record.__pydantic_extra__[name] = part
    else:
        object.__setattr__(record, name, part)


@lru_cache(1_024)
def field_names(kind: type) -> tuple[str, ...]:
    """Return the fields of a dataclass, a pydantic model or a named tuple, or () for other classes."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_field_defaults")
    return tuple(getattr(kind, "_fields" if is_named_tuple else "__pydantic_fields__", ()))


def has_default(value: Any, name: str) -> bool:
    """Return whether a field has its default. With a factory such as `uuid4`, any value qualifies."""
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
    with suppress(Exception):  # a comparison may raise anything, e.g. for arrays
        return bool(getattr(value, name) == default)
    return False
