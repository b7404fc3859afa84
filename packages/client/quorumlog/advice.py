"""Warns of code whose meaning the library cannot know, once for each place in the code."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from typing import Final

PLACES_MAX: Final = 10_000
"""A program that generates functions or classes could have any number. Further ones get no warning."""

_warned: Final[set[Hashable]] = set()


def warn_once(logger: logging.Logger, place: Hashable, message: str, *arguments: object) -> None:
    """Log a warning, unless this process has logged the same message for the same place."""
    if (message, place) not in _warned and len(_warned) < PLACES_MAX:
        _warned.add((message, place))
        logger.warning(message, *arguments)
