"""The mapping through which readers see the rows, in any thread.

Each step of a read holds the lock that a slice of commands holds, so it sees whole commands. An iteration has
many steps, and shows the rows as they were at its first: commands leave it the former texts of the rows that
it has yet to reach.
"""

from collections import deque
from collections.abc import Callable, ItemsView, Iterator, Mapping, Sequence, ValuesView
from threading import RLock, get_ident, local
from typing import Any, Final

from raft.row_machine.database import Database
from raft.row_machine.encoding import decode_row
from raft.row_machine.layers import Layer, successor
from raft.row_machine.rows import Change, scan_bounds
from raft.row_machine.table import Table

UNDO_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limit for the former rows that one iteration keeps."""
STEP_ROWS_MAX: Final = 32
"""The most rows that an iteration reads in one step. It begins with one, which is often all that is
needed."""


class _Iteration:
    """An iteration in progress, which has yet to yield the keys with `prefix` from `start` on."""

    def __init__(self, prefix: str, start: str) -> None:
        self.prefix, self.start = prefix, start
        self.undo: Layer | None = Layer()
        """Restores the rows ahead that have changed. None if they were too many, or a snapshot has come."""

    def keep(self, key: str, old: bytes | None, text: bytes | None) -> None:
        undo = self.undo
        if undo is not None and key >= self.start and key.startswith(self.prefix) and key not in undo.texts:
            # Later commands may add or delete the key again, so the layer must hide it in any case.
            undo.replace(key, None if old is not None else text, old)
            if undo.size_bytes > UNDO_BYTES_MAX:
                self.undo = None

    def next_keys(self, table: Table, count: int) -> list[str]:
        """Return the next `count` keys, or fewer at the end."""
        if (undo := self.undo) is None:
            raise RuntimeError("too many rows changed during iteration: read them in pages, with `after`")
        keys: list[str] = []
        while len(keys) < count:
            key = undo.key_from(table.key_from, self.start)
            if key is None or not key.startswith(self.prefix):
                break
            keys.append(key)
            self.start = successor(key)
        return keys

    def next_rows(self, table: Table, count: int) -> list[tuple[str, bytes]]:
        """Return the next `count` keys with their texts, or fewer at the end."""
        former = self.undo.texts if self.undo else {}
        return [(key, former.get(key) or table.peek(key) or b"") for key in self.next_keys(table, count)]


class Readers:
    """What the readers of a RowMachine share with its replica. Use it only under `lock`."""

    database: Database

    def __init__(self) -> None:
        self.lock = RLock()
        self.iterations: set[_Iteration] = set()
        self.writer_thread = 0
        """The thread that applies commands."""

    def before_write(self, changes: Sequence[Change]) -> None:
        for iteration in tuple(self.iterations):  # the garbage collector may end one at any time
            for change in changes:
                iteration.keep(*change)

    def use(self, database: Database) -> None:
        """Switch to another database, which ends the iterations in progress."""
        self.database = database
        for iteration in tuple(self.iterations):
            iteration.undo = None

    def table(self) -> Table:
        self.database.raise_fault()
        return self.database.rows


class _Listing(local):
    """The keys that an iteration has yielded in one thread, and the hash of the rows at that time."""

    keys: deque[str] | None = None
    hash_sum = 0


class ReadOnlyRows(Mapping[str, Any]):
    """The current state of a RowMachine, for readers in any thread. Each lookup returns a new copy of the
    value. `scan`, `items` and `values` each show the rows of one moment."""

    _listing: _Listing | None = None

    def __init__(self, readers: Readers) -> None:
        self._readers = readers

    def __getitem__(self, key: object) -> Any:
        with self._readers.lock:
            table = self._readers.table()
            if self._listing is not None:
                self._check_copy(self._listing, key, table)
            text = table.get(str.__str__(key)) if isinstance(key, str) else None
        if text is None:
            raise KeyError(key)
        return decode_row(text)

    def __len__(self) -> int:
        with self._readers.lock:
            return self._readers.database.rows.count

    def __iter__(self) -> Iterator[str]:
        keys = self._iterate("", None, _Iteration.next_keys)
        return keys if get_ident() == self._readers.writer_thread else self._listed(keys)

    def scan(self, prefix: str = "", *, after: str | None = None) -> Iterator[tuple[str, Any]]:
        """Yield the keys that begin with `prefix` and their values, in order, as they are at the first step.
        With `after`, only greater keys are yielded: pass the last key of one page to get the next.

        Raises RuntimeError if some 16 MiB of the rows ahead change meanwhile, or a snapshot replaces them.
        """
        return ((key, decode_row(text)) for key, text in self._iterate(prefix, after, _Iteration.next_rows))

    def items(self) -> ItemsView[str, Any]:
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        return _Values(self)

    def _iterate[T](
        self, prefix: str, after: str | None, step: Callable[[_Iteration, Table, int], list[T]]
    ) -> Iterator[T]:
        readers, iteration, count = self._readers, _Iteration(*scan_bounds(prefix, after)), 1
        try:
            with readers.lock:
                readers.iterations.add(iteration)
            while True:
                with readers.lock:
                    items = step(iteration, readers.table(), count)
                yield from items
                if len(items) < count:
                    return
                count = min(2 * count, STEP_ROWS_MAX)
        finally:
            readers.iterations.discard(iteration)

    # `dict(state)` lists the keys, and then looks up each of those very objects in turn, as does a loop over
    # them. On the event loop no command comes in between. In another thread one may, and show by half.

    def _listed(self, keys: Iterator[str]) -> Iterator[str]:
        listed: deque[str] = deque()
        with self._readers.lock:
            listing = self._listing = self._listing or _Listing()
            listing.keys, listing.hash_sum = listed, self._readers.table().hash_sum
        for key in keys:
            listed.append(key)
            yield key

    def _check_copy(self, listing: _Listing, key: object, table: Table) -> None:
        if not listing.keys or listing.keys[0] is not key:
            return
        listing.keys.popleft()
        if table.hash_sum != listing.hash_sum and get_ident() != self._readers.writer_thread:
            listing.keys = None
            raise RuntimeError("the rows changed during iteration: in a thread, use `items()` or `scan`")


class _Items(ItemsView[str, Any]):
    _mapping: ReadOnlyRows

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return self._mapping.scan()


class _Values(ValuesView[Any]):
    _mapping: ReadOnlyRows

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._mapping.scan())

    def __contains__(self, value: object) -> bool:
        return value in iter(self)
