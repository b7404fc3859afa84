"""Determines which annotations need conversion from JSON, and builds pydantic adapters for them."""

from __future__ import annotations

from collections import abc
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    ForwardRef,
    Literal,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from .parts import walk

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_JSON_TYPES: Final = (Any, object, None, NoneType, bool, int, float, str, list, tuple, dict, Ellipsis)
_JSON_CONTAINERS: Final = (list, tuple, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)
_UNDEFINED: Final = (NameError, AttributeError)
"""The errors from evaluating an annotation whose name or submodule is imported only under TYPE_CHECKING."""


def adapter_for(annotation: Any) -> TypeAdapter[list[Any]] | None:
    """Return a pydantic adapter for a *list* of the annotated type, or None if no conversion is needed.

    A JSON-only annotation such as `dict[str, int]` is not enforced, nor is a class that pydantic does not
    support. Raises TypeError for an annotation that pydantic recognizes but cannot use.
    """
    try:
        hash(annotation)
    except TypeError:
        return _build.__wrapped__(annotation)
    return _build(annotation)


@lru_cache(maxsize=1024, typed=True)
def _build(annotation: Any) -> TypeAdapter[list[Any]] | None:
    if _is_json(annotation, ()):
        return None
    from pydantic import ConfigDict, PydanticSchemaGenerationError, PydanticUserError, TypeAdapter

    # Wrap in a list because pydantic accepts no config for a bare dataclass. A model has its own config.
    is_model = hasattr(annotation, "model_validate")
    config = None if is_model else ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    try:
        adapter = TypeAdapter(_for_pydantic(list[annotation]), config=config)
        adapter.validate_python([])  # raises if the annotation refers to an undefined name
    except PydanticSchemaGenerationError:
        return None
    except PydanticUserError as error:
        raise TypeError(f"pydantic cannot convert to {name_of(annotation)}: {error.message}") from None
    return adapter


def checker_for(annotation: Any) -> TypeAdapter[list[Any]] | None:
    """Return an adapter that only validates, for an annotation that needs no conversion, or None."""
    with suppress(TypeError):  # it cannot be hashed
        return None if annotation is Any or is_converted(annotation) else _build_checker(annotation)
    return None


@lru_cache(maxsize=1024, typed=True)
def _build_checker(annotation: Any) -> TypeAdapter[list[Any]] | None:
    from pydantic import PydanticUserError, TypeAdapter

    with suppress(PydanticUserError, *_UNDEFINED):  # an unknown class, or an undefined name
        adapter = TypeAdapter(_for_pydantic(list[annotation]))
        adapter.validate_python([])
        return adapter
    return None


def _for_pydantic(annotation: Any) -> Any:
    """Replace the parts of an annotation that pydantic would bypass."""
    from pydantic import BeforeValidator

    if isinstance(annotation, type) and overrides(annotation, "model_validate"):
        model: Any = annotation  # nothing else validates a SQLModel table
        return Annotated[model, BeforeValidator(model.model_validate)]
    origin, parts = get_origin(annotation), get_args(annotation)
    new = tuple(_for_pydantic(part) for part in parts)
    if new == parts:
        return annotation
    return origin[new if len(new) > 1 else new[0]]


def overrides(kind: type, method: str) -> bool:
    """Return whether a class overrides a pydantic model method."""
    return hasattr(kind, method) and not getattr(kind, method).__module__.startswith("pydantic.")


def _is_json(annotation: Any, enclosing: tuple[Any, ...]) -> bool:
    """Return whether an annotation describes only JSON. `enclosing` holds its parents."""
    if annotation in (*_JSON_TYPES, *enclosing) or isinstance(annotation, str | ForwardRef | TypeVar):
        return True
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Literal:
        parts = tuple(map(type, parts))
    elif origin is Annotated:
        parts = parts[:1]
    elif isinstance(origin, type) and issubclass(origin, abc.Mapping):
        if parts and parts[0] not in (str, Any):
            return False
    elif hasattr(annotation, "__supertype__"):  # a NewType
        parts = (annotation.__supertype__,)
    elif type(origin or annotation).__name__ == "TypeAliasType":  # from a `type` statement
        with suppress(*_UNDEFINED):
            parts = (annotation.__value__, *parts)
    elif hasattr(annotation, "__required_keys__"):  # a TypedDict
        with suppress(*_UNDEFINED):
            parts = tuple(get_type_hints(annotation).values())
    elif origin not in (*_JSON_CONTAINERS, Union):
        return False
    return all(_is_json(part, (*enclosing, annotation)) for part in parts)


def is_converted(annotation: Any) -> bool:
    """Return whether JSON is validated and converted for an annotation."""
    return adapter_for(annotation) is not None


@lru_cache(maxsize=1024)
def computed_fields(adapter: TypeAdapter[Any]) -> set[str]:
    """Return the names and aliases of the computed fields of all the classes that an adapter reads."""
    nodes = (part for _, part in walk(adapter.core_schema) if isinstance(part, dict))
    fields = [node for node in nodes if node.get("type") == "computed-field"]
    return {field[name] for field in fields for name in ("property_name", "alias") if name in field}


def has_model(annotation: Any) -> bool:
    """Return whether an annotation is a pydantic model or contains one, as `list[Room]` does."""
    return hasattr(annotation, "model_validate") or any(map(has_model, get_args(annotation)))


def name_of(annotation: Any) -> str:
    """Format an annotation for an error message."""
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)
