"""The TCC tries that this process committed recently, used to detect that a database lost one.

A missing barrier row is not proof of a loss, since a try may not use a barrier, or may use a different
database from its confirm.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from .databases import Database

TRIES_MAX: Final = 10_000
"""The cache size, which amounts to a few megabytes. A confirm normally follows its try within seconds."""

_sources: Final[OrderedDict[tuple[str, ...], object]] = OrderedDict()
"""Maps each try's row key to its database source."""


def add(database: Database, key: tuple[str, ...]) -> None:
    """Record a committed try, evicting the oldest entry if the cache is full."""
    if database.source is not None:
        _sources[key] = database.source
        if len(_sources) > TRIES_MAX:
            _sources.popitem(last=False)


def has(database: Database, key: tuple[str, ...]) -> bool:
    """Return whether this process is known to have committed the try through the same source."""
    return database.source is not None and _sources.get(key) == database.source
