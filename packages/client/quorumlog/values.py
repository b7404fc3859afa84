# The JSON text of payloads and answers.

from __future__ import annotations

import json
from typing import Any, get_args


class NotStorable(TypeError, ValueError):
    """A value cannot be stored: it is not JSON, or too large."""


def to_json(value: Any, what: str) -> str:
    # Models of pydantic become objects. Raises NotStorable, which begins with `what`.

    def convert(part: Any) -> Any:
        if hasattr(part, "model_dump"):
            return part.model_dump(mode="json")
        raise NotStorable(f"{what} must be JSON, but has a {type(part).__name__}")

    try:
        text = json.dumps(value, allow_nan=False, default=convert)
        if "\\ud" in text:  # half a character, which neither a database nor the coordinator could store?
            json.dumps(json.loads(text), ensure_ascii=False).encode()
        return text
    except NotStorable:
        raise
    except (TypeError, ValueError, RecursionError) as error:
        raise NotStorable(f"{what} must be JSON: {error}") from None


def validator(annotation: Any) -> Any:
    # Return what turns JSON into a model of pydantic, or into a type with models, such as `list[Room]`. None
    # for any other type.
    if any(map(validator, get_args(annotation))):
        from pydantic import TypeAdapter

        return TypeAdapter(annotation).validate_python
    return getattr(annotation, "model_validate", None)
