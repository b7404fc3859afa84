"""The mapping through which a command sees the rows."""

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import suppress
from typing import Any, Final, NoReturn

from raft.core.errors import Refused
from raft.replicas.encoding import UnsupportedState
from raft.row_machine.encoding import decode_row, encode_row
from raft.row_machine.footprint import KEY_FOOTPRINT_BYTES, ROW_FOOTPRINT_BYTES, footprint, too_large
from raft.row_machine.layers import KeyLayer, successor
from raft.row_machine.table import Table

ROW_BYTES_MAX: Final = 256 * 1024
"""The limit for a key and its encoded value. A command decodes and encodes each row that it touches."""

_UNWEIGHED_ROWS_MAX: Final = 32
"""After this many rows, a command's footprint takes account of what it has put into them."""

_ABSENT: Final[Any] = object()

type Change = tuple[str, bytes | None, bytes | None]
"""A key, its stored text, and its new one. None stands for no row."""


class Rows(MutableMapping[str, Any]):
    """The state of a RowMachine, as one command sees it: like a dict with string keys, but ordered by key.

    A value may be changed in place. Rows may be added or deleted during an iteration, which then skips them.
    """

    _layer: KeyLayer | None = None
    """The keys that were added and deleted, once the command has begun an iteration."""
    _iterations = 0
    _flips: dict[str, list[int]]
    """By key: for each time that it was added or deleted, how many iterations had begun."""
    _failure: Exception | None = None
    """What ends the command, even if `apply` catches it."""

    def __init__(self, table: Table, bytes_max: int | None = None) -> None:
        self._table: Table | None = table
        self._stored: dict[str, bytes | None] = {}
        self._values: dict[str, Any] = {}
        """This command's own copies. It has the same keys as `_stored`: those that were touched."""
        self._count = table.count
        self._bytes_max = bytes_max or sys.maxsize
        self._bytes = 0
        """The footprint so far."""
        self._unweighed: list[str] = []

    def _open_table(self) -> Table:
        if self._table is None:
            raise RuntimeError("the rows cannot be used after `apply` has returned: return a list or a dict")
        return self._table

    def get(self, key: object, default: Any = None) -> Any:
        if type(key) is not str:
            return self.get(str.__str__(key), default) if isinstance(key, str) else default
        value = self._values[key] if key in self._values else self._touch(key)
        return default if value is _ABSENT else value

    def __getitem__(self, key: str) -> Any:
        if (value := self.get(key, _ABSENT)) is _ABSENT:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        return self.get(key, _ABSENT) is not _ABSENT

    def __setitem__(self, key: str, value: Any) -> None:
        key = exact_str(key, "the key of a row")
        if key not in self:
            self._count += 1
            self._flip(key, KeyLayer.add)
        self._values[key] = value

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        key = str.__str__(key)
        self._count -= 1
        self._flip(key, KeyLayer.delete)
        self._values[key] = _ABSENT

    def __len__(self) -> int:
        self._open_table()
        return self._count

    def __iter__(self) -> Iterator[str]:
        keys_bytes = 0
        for key in self._keys("", None):
            keys_bytes += KEY_FOOTPRINT_BYTES + len(key)
            self._check_size(keys_bytes)
            yield key

    def scan(self, prefix: str = "", *, after: str | None = None) -> Iterator[tuple[str, Any]]:
        """Yield the keys that begin with `prefix` and their values, in order. Each is read on demand. With
        `after`, only greater keys are yielded: pass the last key of one page to get the next."""
        return ((key, self[key]) for key in self._keys(prefix, after))

    def clear(self) -> None:
        for key in self:
            del self[key]

    def popitem(self) -> NoReturn:
        raise TypeError("rows have no order of insertion, so there is no popitem: use `scan` and `pop`")

    # Iterations

    def _keys(self, prefix: str, after: str | None) -> Iterator[str]:
        """Yield the keys that exist both at the first step, and when their turn comes."""
        prefix, start = scan_bounds(prefix, after)
        layer = self._layer or self._begin_layer()
        self._iterations = number = self._iterations + 1
        while (key := layer.key_from(self._open_table().key_from, start)) is not None:
            if not key.startswith(prefix):
                return
            flips = self._flips.get(key)
            if flips is None or (len(flips) - bisect_left(flips, number)) % 2 == 0:
                yield key
            start = successor(key)

    def _begin_layer(self) -> KeyLayer:
        self._layer, self._flips = KeyLayer(), {}
        for key, value in self._values.items():
            if (value is _ABSENT) != (self._stored[key] is None):
                (self._layer.delete if value is _ABSENT else self._layer.add)(key)
        return self._layer

    def _flip(self, key: str, change: Callable[[KeyLayer, str], None]) -> None:
        if self._layer is not None:
            change(self._layer, key)
            self._flips.setdefault(key, []).append(self._iterations)

    # The footprint

    def _touch(self, key: str) -> Any:
        """Return this command's own copy of a row that it has not used yet."""
        table, key_bytes = self._table or self._open_table(), len(key.encode())
        try:
            if len(self._unweighed) == _UNWEIGHED_ROWS_MAX:
                self._weigh()
            text = table.get(key)
            self._bytes += ROW_FOOTPRINT_BYTES + key_bytes + footprint(text)
            if self._bytes > self._bytes_max:
                self._check_size(self._bytes)
            value = _ABSENT if text is None else decode_row(text)
            self._stored[key], self._values[key] = text, value
        except MemoryError as error:
            self._failure = error
            raise
        self._unweighed.append(key)
        return value

    def _weigh(self) -> None:
        """Add how much the latest rows have grown. A command that creates rows is so stopped in time."""
        for key in self._unweighed:
            with suppress(UnsupportedState):  # the command may yet mend it
                if (value := self._values[key]) is not _ABSENT:
                    text, old = encode_row(value)[0], self._stored[key]
                    self._bytes += 0 if text == old else max(0, footprint(text) - footprint(old))
        self._unweighed.clear()

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._bytes_max:
            self._failure = self._failure or too_large()
            raise too_large()

    # The end of the command

    def _changes(self) -> list[Change]:
        """Return the rows that the command has changed. Raises Refused if they cannot be stored."""
        changes: list[Change] = []
        containers: set[int] = set()
        texts_bytes = 0
        for key, value in self._values.items():
            text = None if value is _ABSENT else _encode(key, value, containers)
            if text != (old := self._stored[key]):
                changes.append((key, old, text))
                if text is not None and (texts_bytes := texts_bytes + 2 * len(text)) > self._bytes_max:
                    self._check_size(texts_bytes)
        self._bytes = max(self._bytes, texts_bytes)
        return changes

    def _close(self) -> None:
        """Free the rows, since the traceback of an error may keep this object."""
        self._table = self._layer = None
        self._stored, self._values = {}, {}


class CommandRunner:
    """Calls the user's `apply` with private copies of the rows, and writes nothing."""

    def __init__(self, apply: Callable[[Rows, Any], object]) -> None:
        self._apply = apply
        self.changes: list[Change] = []
        """What the last command has changed."""
        self.touched_bytes = 0
        """The sum of the footprints of all commands: a measure of the time that they have taken."""

    def run(self, table: Table, command: object, bytes_max: int | None) -> object:
        """Return the result of a command, whose footprint may be limited. Raises what `apply` raises."""
        rows, self.changes = Rows(table, bytes_max), []
        try:
            result = self._apply(rows, command)
            if rows._failure is None and not isinstance(result, Exception):
                self.changes = rows._changes()
        except MemoryError:
            raise
        except Exception:
            if rows._failure is None:
                raise
        finally:
            self.touched_bytes += rows._bytes
            rows._close()
        if rows._failure is not None:
            raise rows._failure
        return result


def _encode(key: str, value: object, containers: set[int]) -> bytes:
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
    if (size := len(key.encode()) + len(text)) > ROW_BYTES_MAX:
        raise Refused(
            f"the row {key[:100]!r} would have {size} bytes; the limit is {ROW_BYTES_MAX}. What to do: "
            "spread the value over several keys with a common prefix, and read them with `scan`"
        )
    return text


def scan_bounds(prefix: object, after: object) -> tuple[str, str]:
    """Return the prefix of a scan, and the least key that it may yield. Raises TypeError, UnicodeError."""
    start = prefix = exact_str(prefix, "a prefix")
    if after is not None:
        start = max(start, successor(exact_str(after, "`after`")))
    start.encode()  # SQLite rejects a lone surrogate, and that must not depend on whether it is asked
    return prefix, start


def exact_str(text: object, what: str) -> str:
    """Return a string without its subclass, such as a StrEnum. Raises TypeError for anything else."""
    if not isinstance(text, str):
        raise TypeError(f"{what} must be a str, not {type(text).__name__}")
    return str.__str__(text)
