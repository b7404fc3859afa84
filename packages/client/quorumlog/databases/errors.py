"""The exceptions that all adapters raise."""

from __future__ import annotations


class WrongUse(TypeError, ValueError):
    """The program uses its database in a way that cannot work, so a retry would not help."""


class UnstorableText(WrongUse):
    """The encoding of the database or the connection cannot represent an id, a key or another text."""


class RowExists(Exception):
    """An insert failed because another transaction has just stored a row with the same key."""
