"""The TCC tries that this process has committed lately, by which it notices that a database has lost one.

A missing row alone proves nothing: a try may run without a barrier, or in another database than its confirm.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from .databases import Database

TRIES_MAX: Final = 10_000
"""A few megabytes. A confirm normally follows its try within seconds."""

_sources: Final[OrderedDict[tuple[str, ...], object]] = OrderedDict()
"""The source of the database, by the key of the try's row."""


def add(database: Database, key: tuple[str, ...]) -> None:
    if database.source is not None:
        _sources[key] = database.source
        if len(_sources) > TRIES_MAX:
            _sources.popitem(last=False)


def has(database: Database, key: tuple[str, ...]) -> bool:
    """Return whether this process is known to have committed the try through the same source."""
    return database.source is not None and _sources.get(key) == database.source
