"""The fields of a message that have no column of their own.

They are a URL fragment at the end of the column `check_back`, which may otherwise be empty. So existing
tables need no migration. A relay keeps the fields that it does not know.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, urlencode

_MARK: Final = "#trace:"
PARTITION_PREFIX: Final = f"{_MARK}partition="
"""How the column begins if it has a partition. Queries rely on the order of the first two fields."""
PARTITION_CHARACTERS_MAX: Final = 48
"""How much of the column has the whole partition."""


class Metadata(NamedTuple):
    """The extra fields of a message. Defaults are not stored. design/outbox.md says who uses each."""

    partition: str = ""
    keyless: bool = False
    consumer: str = ""
    traceparent: str = ""
    tracestate: str = ""
    reversible: bool = False
    tombstone: bool = False
    verbatim: bool = False
    url: str = ""
    received: str = ""
    problem: str = ""
    cause: str = ""
    reason: str = ""
    attempts: int = 0

    @staticmethod
    @lru_cache(maxsize=64)  # most messages have the same
    def parse(check_back: str) -> Metadata:
        stored, defaults = _fields_in(check_back), Metadata._field_defaults
        return Metadata(**{name: type(defaults[name])(stored[name]) for name in stored.keys() & defaults})

    def added_to(self, check_back: str) -> str:
        """Return a value of the column that has these fields, and its other ones."""
        own = {name: 1 if value is True else value for name, value in self._asdict().items() if value}
        fields = _fields_in(check_back) | own
        return check_back.partition(_MARK)[0] + _MARK + urlencode(fields) if fields else check_back


def partition_in(check_back: str) -> str:
    """Return the partition in the beginning of a value of the column; "" if it has none."""
    return check_back.partition(PARTITION_PREFIX)[2].partition("&")[0]


def partition_prefix(partition: str) -> str:
    """Return how the column begins for the messages of this partition."""
    return f"{PARTITION_PREFIX}{partition}&"


def begins_with(prefix: str) -> str:
    """Return an SQL condition on the column, which takes the prefix as its value."""
    return f"(SUBSTR(check_back, 1, {len(prefix)}) = ?)"


def _fields_in(check_back: str) -> dict[str, Any]:
    _, found, fields = check_back.rpartition(_MARK)
    return dict(parse_qsl(fields)) if found else {}
