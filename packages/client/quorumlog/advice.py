"""Warnings about ambiguous user code, logged once per source location."""

import logging
from collections.abc import Hashable
from typing import Final

LOCATIONS_MAX: Final = 10_000
"""A cap for programs that generate functions or classes. Locations beyond it get no warning."""

_warned: Final[set[Hashable]] = set()


def warn_once(logger: logging.Logger, location: Hashable, message: str, *args: object) -> None:
    """Log a warning, unless this process has logged the same message for the same location."""
    if (message, location) not in _warned and len(_warned) < LOCATIONS_MAX:
        _warned.add((message, location))
        logger.warning(message, *args)
