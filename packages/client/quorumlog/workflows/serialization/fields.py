"""The fields of dataclasses, pydantic models and named tuples."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from functools import lru_cache
from typing import Any


@lru_cache(1_024)
def field_names(kind: type) -> tuple[str, ...]:
    """Return the fields of a dataclass, a pydantic model or a named tuple; none for any other class."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_field_defaults")
    return tuple(getattr(kind, "_fields" if is_named_tuple else "__pydantic_fields__", ()))


def has_default(value: Any, name: str) -> bool:
    """Return whether a field has its default. With a factory such as `uuid4`, any value counts as that."""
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
