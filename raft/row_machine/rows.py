"""The mappings through which commands and readers see the rows."""

import heapq
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, Final, NoReturn

from raft.core.errors import Refused
from raft.replicas.encoding import UnsupportedState
from raft.row_machine.encoding import decode_row, encode_row
from raft.row_machine.table import Row, Table

ROW_BYTES_MAX: Final = 256 * 1024
"""The limit for a key and its encoded value. A command decodes and encodes each row that it touches."""

_ABSENT: Final[Any] = object()

type Change = tuple[str, Row | None, str | None]
"""A key, its stored row, and its new text. None stands for no row."""


class Rows(MutableMapping[str, Any]):
    """The state of a RowMachine, as one command sees it: like a dict with string keys, but ordered by key.

    A value may be changed in place. Rows may be added or deleted during an iteration, which then skips them.
    """

    def __init__(self, table: Table) -> None:
        self._table: Table | None = table
        self._stored: dict[str, Row | None] = {}
        self._values: dict[str, Any] = {}
        """This command's own copies. It has the same keys as `_stored`: those that were touched."""
        self._added: set[str] = set()
        """The keys that were assigned, but are not stored."""
        self._deleted: set[str] = set()
        self._count = table.count

    def _open_table(self) -> Table:
        if self._table is None:
            raise RuntimeError("the rows cannot be used after `apply` has returned: return a list or a dict")
        return self._table

    def get(self, key: object, default: Any = None) -> Any:
        if type(key) is not str:
            return self.get(str.__str__(key), default) if isinstance(key, str) else default
        if key in self._values:
            value = self._values[key]
        else:
            row = self._stored[key] = self._open_table().get(key)
            value = self._values[key] = _ABSENT if row is None else decode_row(row.text)
        return default if value is _ABSENT else value

    def __getitem__(self, key: str) -> Any:
        if (value := self.get(key, _ABSENT)) is _ABSENT:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        return self.get(key, _ABSENT) is not _ABSENT

    def __setitem__(self, key: str, value: Any) -> None:
        key = _exact_str(key, "the key of a row")
        if key not in self:
            self._count += 1
            self._deleted.discard(key)
            if self._stored[key] is None:
                self._added.add(key)
        self._values[key] = value

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        key = str.__str__(key)
        self._count -= 1
        self._added.discard(key)
        self._deleted.add(key)
        self._values[key] = _ABSENT

    def __len__(self) -> int:
        self._open_table()
        return self._count

    def __iter__(self) -> Iterator[str]:
        return self._keys("")

    def scan(self, prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yield the keys that begin with `prefix` and their values, in order. Each is read on demand."""
        return ((key, self[key]) for key in self._keys(prefix))

    def _keys(self, prefix: str) -> Iterator[str]:
        prefix = _exact_str(prefix, "a prefix")
        added = sorted(key for key in self._added if key.startswith(prefix))
        deleted = self._deleted.copy()
        for key in heapq.merge(self._open_table().keys(prefix), added):
            self._open_table()
            if key not in deleted and key not in self._deleted:
                yield key

    def clear(self) -> None:
        for key in self:
            del self[key]

    def popitem(self) -> NoReturn:
        raise TypeError("rows have no order of insertion, so there is no popitem: use `scan` and `pop`")

    def _changes(self) -> list[Change]:
        """Return the rows that the command has changed. Raises Refused if one cannot be stored."""
        changes: list[Change] = []
        containers: set[int] = set()
        for key, value in self._values.items():
            old, text = self._stored[key], None
            if value is not _ABSENT:
                text = _encode(key, value, containers)
            if text != (old and old.text):
                changes.append((key, old, text))
        return changes

    def _close(self) -> None:
        self._table, self._values = None, {}


def run_command(
    apply: Callable[[Rows, Any], object], table: Table, command: object
) -> tuple[object, list[Change]]:
    """Return the result of a command and its changes, without writing them. Raises what `apply` raises."""
    rows = Rows(table)
    try:
        result = apply(rows, command)
        return result, [] if isinstance(result, Exception) else rows._changes()
    finally:
        rows._close()


def _encode(key: str, value: object, containers: set[int]) -> str:
    """Encode a row, and add the ids of its mutable containers to those of the other rows. Raises Refused."""
    try:
        text, own = encode_row(value)
    except UnsupportedState as error:
        raise Refused(f"the row {key[:100]!r} cannot be stored: {error}") from None
    if not containers.isdisjoint(own):
        raise Refused(
            f"the row {key[:100]!r} shares a list, dict or set with another row, but rows are stored "
            "separately. What to do: store a copy, for example with copy.deepcopy"
        )
    containers.update(own)
    if (size := len((key + text).encode())) > ROW_BYTES_MAX:
        raise Refused(
            f"the row {key[:100]!r} would have {size} bytes; the limit is {ROW_BYTES_MAX}. What to do: "
            "spread the value over several keys with a common prefix, and read them with `scan`"
        )
    return text


def _exact_str(text: object, what: str) -> str:
    """Return a string without its subclass, such as a StrEnum. Raises TypeError for anything else."""
    if not isinstance(text, str):
        raise TypeError(f"{what} must be a str, not {type(text).__name__}")
    return str.__str__(text)


class ReadOnlyRows(Mapping[str, Any]):
    """The current state of a RowMachine, for readers. Each lookup returns a new copy of the value."""

    def __init__(self, current_table: Callable[[], Table]) -> None:
        self._current_table = current_table

    def __getitem__(self, key: object) -> Any:
        row = self._current_table().get(str.__str__(key)) if isinstance(key, str) else None
        if row is None:
            raise KeyError(key)
        return decode_row(row.text)

    def __len__(self) -> int:
        return self._current_table().count

    def __iter__(self) -> Iterator[str]:
        return self._keys("")

    def scan(self, prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yield the keys that begin with `prefix` and their values, in order. Each is read on demand."""
        return ((key, self[key]) for key in self._keys(prefix))

    def _keys(self, prefix: str) -> Iterator[str]:
        prefix = _exact_str(prefix, "a prefix")
        table = self._current_table()
        hash_sum = table.hash_sum
        for key in table.keys(prefix):
            yield key
            if self._current_table() is not table or table.hash_sum != hash_sum:
                raise RuntimeError("the rows changed during iteration: read them before the next await")
