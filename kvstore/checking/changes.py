"""A change to one key, as reported by a watch."""

from typing import NamedTuple


class Change(NamedTuple):
    """A put or a delete of one key, at one revision."""

    revision: int
    key: bytes
    value: bytes | None
    """None for a delete, which leaves the following fields at 0."""
    create_revision: int = 0
    version: int = 0
    lease: int = 0
