"""Message fields that have no column of their own.

They are stored as a URL fragment at the end of the `check_back` column, which may otherwise be empty, so
existing tables need no migration. A relay preserves unknown fields.
"""

from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, urlencode

_MARK: Final = "#trace:"
PARTITION_PREFIX: Final = f"{_MARK}partition="
"""How the column starts if it has a partition. Queries rely on `partition` and `keyless` coming first."""
PARTITION_CHARACTERS_MAX: Final = 48
"""The length of a column prefix that is sure to contain the whole partition name."""
REVERSIBLE_PATTERN: Final = f"%{_MARK}%reversible=1%"
"""A pattern for SQL's LIKE that matches the column if `reversible` is set."""


class Metadata(NamedTuple):
    """The extra fields of a message. Defaults are not stored. See design/outbox.md for their uses."""

    partition: str = ""
    """For a consumer that preserves partition order: the name of the partition."""
    keyless: bool = False
    """Whether the record in that partition had no key."""
    consumer: str = ""
    traceparent: str = ""
    tracestate: str = ""
    reversible: bool = False
    tombstone: bool = False
    """Whether the record had no value."""
    verbatim: bool = False
    """Whether the original record contained Unicode escapes, which delivery must preserve."""
    url: str = ""
    received: str = ""
    """JSON with the record's headers, and any other fields that the columns cannot hold."""
    problem: str = ""
    """Why an unreadable record cannot be delivered."""
    unanswered: int = 0
    """The number of attempts that the participant did not answer. `failures` does not include them."""
    ongoing: int = 0
    """The number of attempts that the participant answered with "in progress". Nor does it include those."""
    cause: str = ""
    reason: str = ""
    attempts: int = 0
    """`cause`, `reason` and `attempts` record why the message was given up, and after how many attempts."""

    @staticmethod
    @lru_cache(maxsize=64)  # most messages share a value
    def parse(check_back: str) -> Metadata:
        stored, defaults = _parse_fields(check_back), Metadata._field_defaults
        return Metadata(**{name: type(defaults[name])(stored[name]) for name in stored.keys() & defaults})

    def merge_into(self, check_back: str) -> str:
        """Return the `check_back` column value with these fields merged in."""
        changes = {name: 1 if value is True else value for name, value in self._asdict().items() if value}
        fields = _parse_fields(check_back) | changes
        return check_back.partition(_MARK)[0] + _MARK + urlencode(fields) if fields else check_back


def parse_partition(check_back: str) -> str:
    """Return the partition from the start of a column value, or "" if there is none."""
    return check_back.partition(PARTITION_PREFIX)[2].partition("&")[0]


def partition_prefix(partition: str) -> str:
    return f"{PARTITION_PREFIX}{partition}&"


def has_prefix(prefix: str) -> str:
    """Return an SQL condition that the column starts with `prefix`, which is passed as a parameter."""
    return f"(SUBSTR(check_back, 1, {len(prefix)}) = ?)"


def _parse_fields(check_back: str) -> dict[str, Any]:
    _, mark, fields = check_back.rpartition(_MARK)
    return dict(parse_qsl(fields)) if mark else {}
