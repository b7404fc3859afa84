"""The storage format of a value: its JSON, optionally followed by a line of *corrections*, which restore what
the JSON alone would lose (`values/stored.py`)."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any


def join_stored(text: str, corrections: Sequence[Any]) -> str:
    """Return the stored form of a value from its JSON and its corrections."""
    return f"{text}\n{json.dumps(corrections)}" if corrections else text


def split_stored(text: str) -> tuple[str, list[Any]]:
    """Return the JSON of a stored value, and its corrections."""
    first, _, second = text.partition("\n")
    if first and second.startswith("[[["):
        with suppress(ValueError):  # multi-line JSON from an operator
            json.loads(first)
            return first, json.loads(second)
    return text, []
