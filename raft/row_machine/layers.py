"""Changes on top of an ordered set of keys that does not itself change.

A table has a layer for each batch of writes that SQLite lacks. A command has one over its table, and so has a
reader's scan, whose layer undoes the commands since it began.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Final

type KeyFrom = Callable[[str], str | None]
"""Returns the least key that is not less than a given one. None if there is none."""

ROW_OVERHEAD_BYTES: Final = 140
"""The memory of a row in a dict, apart from its key and the bytes of its text."""


def successor(key: str) -> str:
    """Return the least string that is greater than `key`."""
    return key + "\0"


def row_bytes(key: str, text: bytes | None) -> int:
    """Return the memory of a row in a layer or a cache."""
    return key.__sizeof__() + len(text or b"") + ROW_OVERHEAD_BYTES


class KeyLayer:
    """The keys that were added and deleted."""

    __slots__ = ("_added", "_hidden", "_shortcuts", "_unsorted")

    def __init__(self) -> None:
        self._hidden: set[str] = set()
        """The keys that were ever added or deleted here. They are ignored below."""
        self._added: list[str] = []
        self._unsorted: set[str] = set()
        """The added keys that no scan has needed yet."""
        self._shortcuts: dict[str, str] = {}
        """Leads past each run of hidden keys that a scan has met, so that a queue's head is found at once."""

    def add(self, key: str) -> None:
        self._hidden.add(key)
        self._unsorted.add(key)

    def delete(self, key: str) -> None:
        if key in self._unsorted:
            self._unsorted.remove(key)
        elif key in self._hidden:
            del self._added[bisect_left(self._added, key)]
        else:
            self._hidden.add(key)

    def key_from(self, below: KeyFrom, start: str) -> str | None:
        """Return the least key from `start` on, of this layer and the keys below it."""
        if not self._hidden:
            return below(start)
        if self._unsorted:
            self._sort()
        key, position = self._visible_from(below, start), bisect_left(self._added, start)
        if position < len(self._added) and (key is None or self._added[position] < key):
            return self._added[position]
        return key

    def _sort(self) -> None:
        if len(self._unsorted) > len(self._added) // 128:
            self._added += self._unsorted
            self._added.sort()
        else:
            for key in self._unsorted:
                insort(self._added, key)
        self._unsorted.clear()

    def _visible_from(self, below: KeyFrom, start: str) -> str | None:
        shortcuts, passed = self._shortcuts, []
        while True:
            if (end := shortcuts.get(start)) is None:
                if (key := below(start)) is None or key not in self._hidden:
                    break
                end = successor(key)
            passed.append(start)
            start = end
        if len(shortcuts) > 4 * len(self._hidden) + 1024:  # readers may begin anywhere
            shortcuts.clear()
        for each in passed:
            shortcuts[each] = start
        return key


class Layer(KeyLayer):
    """The rows that were written, and their memory."""

    __slots__ = ("size_bytes", "texts")

    def __init__(self) -> None:
        super().__init__()
        self.texts: dict[str, bytes | None] = {}
        """None stands for a deleted row."""
        self.size_bytes = 0

    def replace(self, key: str, old: bytes | None, text: bytes | None) -> None:
        """Change a row from `old` to `text`. At most one of them is None."""
        if key in self.texts:
            self.size_bytes += len(text or b"") - len(old or b"")
        else:
            self.size_bytes += row_bytes(key, text)
        self.texts[key] = text
        if old is None:
            self.add(key)
        elif text is None:
            self.delete(key)
