"""Decides which annotations need a conversion from JSON, and has pydantic build it."""

from __future__ import annotations

from collections import abc
from contextlib import suppress
from functools import lru_cache
from types import NoneType, UnionType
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

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_JSON_TYPES: Final = (Any, object, None, NoneType, bool, int, float, str, list, tuple, dict, Ellipsis)
_JSON_CONTAINERS: Final = (list, tuple, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)


def adapter_for(annotation: Any) -> TypeAdapter[list[Any]] | None:
    """Return pydantic's adapter for a *list* of the annotated type; None if JSON needs no conversion for it.

    An annotation that is only JSON, such as `dict[str, int]`, is not enforced. Neither is a class that
    pydantic does not know. Raises TypeError for an annotation that pydantic knows, but cannot use.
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

    # The list is there because pydantic accepts no configuration for a dataclass itself. A model has its own.
    is_model = hasattr(annotation, "model_validate")
    config = None if is_model else ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    try:
        adapter = TypeAdapter(list[annotation], config=config)
        adapter.validate_python([])  # raises if the annotation refers to an undefined name
    except PydanticSchemaGenerationError:
        return None
    except PydanticUserError as error:
        raise TypeError(f"pydantic cannot convert to {name_of(annotation)}: {error.message}") from None
    return adapter


def _is_json(annotation: Any, around: tuple[Any, ...]) -> bool:
    """Return whether an annotation describes only JSON. `around` has those that contain it."""
    if annotation in (*_JSON_TYPES, *around) or isinstance(annotation, str | ForwardRef | TypeVar):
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
    elif hasattr(annotation, "__value__"):  # an alias from a `type` statement
        parts = (annotation.__value__, *parts)
    elif hasattr(annotation, "__required_keys__"):  # a TypedDict
        with suppress(NameError):
            parts = tuple(get_type_hints(annotation).values())
    elif origin not in (*_JSON_CONTAINERS, Union, UnionType):
        return False
    return all(_is_json(part, (*around, annotation)) for part in parts)


def is_converted(annotation: Any) -> bool:
    """Return whether JSON is validated and converted for an annotation."""
    return adapter_for(annotation) is not None


def has_model(annotation: Any) -> bool:
    """Return whether an annotation is a pydantic model or contains one, as `list[Room]` does."""
    return hasattr(annotation, "model_validate") or any(map(has_model, get_args(annotation)))


def name_of(annotation: Any) -> str:
    """Return an annotation as a message shows it."""
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)
