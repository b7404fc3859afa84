"""The stored form of a workflow's arguments: `[[positional...], {named...}]` as JSON.

A third item may map positions and names to lists of corrections, each of which may contain a shape
(`stored_text.py`).
"""

import json

from .entries import FORMAT_SHAPES
from .stored_text import SHAPE


def are_arguments(parsed: object) -> bool:
    """Return whether parsed JSON has that form, with no correction that bypasses an annotation."""
    match parsed:
        case [list(), dict()]:
            return True
        case [list(), dict(), dict(corrections)]:
            return all(
                isinstance(items, list) and all(map(_is_correction, items)) for items in corrections.values()
            )
    return False


def _is_correction(item: object) -> bool:
    match item:
        case [_, "keys" | "type" | "lost", _]:
            return True
        case [[], kind, dict()]:
            return bool(kind == SHAPE)
    return False


def format_of_arguments(arguments: str) -> int:
    """Return the format that a worker must support to read valid arguments."""
    corrections = dict(*json.loads(arguments)[2:]) if f'"{SHAPE}"' in arguments else {}
    return FORMAT_SHAPES if any(item[1] == SHAPE for items in corrections.values() for item in items) else 0
