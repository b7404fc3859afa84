"""The stored form of a value: its JSON, and a second line if the JSON alone would lose something.

    [1, "9.90"]
    {"as": "tuple", "parts": [[{"as": "Decimal"}, [1]]]}

That line is the value's *shape* (`values/shapes.py`). Releases up to 0.13.0 wrote a list of *corrections*
there (`values/migrations.py`).

A workflow's arguments and result have such a list, which may contain a shape. It is inactive until `activate`
takes it out. So a journal that has the result of a child as it is stored means the same to every worker.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

type Shape = dict[str, Any]

SHAPE: Final = "shape"
"""The kind of the correction that contains a shape."""


def join_stored(text: str, corrections: Sequence[Any]) -> str:
    """Return the stored form of a value from its JSON and its corrections."""
    return f"{text}\n{json.dumps(corrections)}" if corrections else text


def with_shape(text: str, shape: Shape) -> str:
    """Return the stored form of a value from its JSON and its shape."""
    return f"{text}\n{json.dumps(shape, separators=(',', ':'))}"


def has_shape(stored: str) -> bool:
    return "\n{" in stored


def split_stored(text: str) -> tuple[str, Shape | list[Any]]:
    """Return the JSON of a stored value, and its shape or its corrections."""
    first, _, second = text.partition("\n")
    if first and second.startswith(("{", "[[[")):
        with suppress(ValueError):  # multi-line JSON from an operator
            json.loads(first)
            return first, json.loads(second)
    return text, []


def as_correction(shape: Shape) -> list[Any]:
    return [[], SHAPE, shape]


def take_shape(stored: str) -> tuple[str, Shape]:
    """Return a stored value without the shape that its corrections may contain, and that shape."""
    text, corrections = split_stored(stored)
    match corrections:
        case [*others, [[], kind, dict(shape)]] if kind == SHAPE:
            return join_stored(text, others), shape
    return stored, {}


def activate(stored: str, shape: Shape | None = None) -> str:
    """Return a stored value with `shape`, or else with the shape that its corrections contain, if any."""
    shape = shape or take_shape(stored)[1]
    return with_shape(split_stored(stored)[0], shape) if shape else stored
