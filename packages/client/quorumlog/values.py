"""Converts payloads and results to and from JSON, with support for pydantic models."""

from __future__ import annotations

import json
from typing import Any, get_args


class NotStorable(TypeError, ValueError):
    """A value cannot be stored: it is not JSON, or too large."""


def to_json(value: Any, what: str) -> str:
    """Serialize a value, which may contain pydantic models. Raises NotStorable, naming it as `what`."""

    def convert(part: Any) -> Any:
        if hasattr(part, "model_dump"):
            return part.model_dump(mode="json")
        raise NotStorable(f"{what} must be JSON, but has a {type(part).__name__}")

    try:
        text = json.dumps(value, allow_nan=False, default=convert)
        if "\\ud" in text:  # perhaps a lone surrogate, which databases and the coordinator cannot store
            json.dumps(json.loads(text), ensure_ascii=False).encode()
        return text
    except NotStorable:
        raise
    except (TypeError, ValueError, RecursionError) as error:
        raise NotStorable(f"{what} must be JSON: {error}") from None


def validator(annotation: Any) -> Any:
    """Return a function that converts JSON to the annotated type; None unless that involves a pydantic model.

    The type may be a model, or contain models, such as `list[Room]`.
    """
    if any(map(validator, get_args(annotation))):
        from pydantic import TypeAdapter

        return TypeAdapter(annotation).validate_python
    return getattr(annotation, "model_validate", None)
