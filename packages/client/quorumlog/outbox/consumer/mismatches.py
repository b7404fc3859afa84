"""Says which fields of a payload do not fit the function, in words that may be logged.

pydantic's own text has the keys of dictionaries, and whatever the service's validators quote.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from ...databases.outages import causes
from ...values.adapters import adapter_for

_FIELDS_MAX: Final = 3


class PayloadMismatch(ValueError):
    """A payload does not fit the annotation of a consumer's function."""


def describe_mismatch(refusal: Exception, annotation: Any) -> str:
    """Return the path of each field that does not fit, with pydantic's code for its error."""
    text = "the payload does not fit the annotation of the function"
    error: Any = next((each for each in causes(refusal) if hasattr(each, "errors")), None)
    if error is None or (adapter := adapter_for(annotation)) is None:
        return text
    declared, faults = set(_field_names(adapter.core_schema)), []
    for fault in error.errors()[:_FIELDS_MAX]:
        path = ".".join(step if step in declared else "*" for step in fault["loc"][1:])
        faults.append(f"{path or 'as a whole'} ({fault['type']})")
    return f"{text}: {', '.join(faults)}"


def _field_names(schema: Any) -> Iterator[str]:
    """Yield the names and aliases that the models in a core schema of pydantic declare."""
    if isinstance(schema, dict):
        if isinstance(schema.get("fields"), dict):
            yield from schema["fields"]
        yield from (schema[key] for key in ("name", "validation_alias") if isinstance(schema.get(key), str))
        schema = list(schema.values())
    for part in schema if isinstance(schema, list | tuple) else ():
        yield from _field_names(part)
