"""The change of one key, as a watch reports it."""

from __future__ import annotations

from typing import NamedTuple


class Change(NamedTuple):
    """A put or a delete of one key, at one revision."""

    revision: int
    key: bytes
    value: bytes | None
    """None for a delete, which has none of the following."""
    create_revision: int = 0
    version: int = 0
    lease: int = 0
