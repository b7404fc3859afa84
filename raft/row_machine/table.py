"""A table of texts by key, with a running hash and a write-back cache.

Writes go to the newest layer in memory. A flush seals that layer, and releases it once SQLite has its rows. A
read looks at the cache, then at the layers from the newest on, and then at SQLite.
"""

from collections.abc import Iterator
from functools import partial
from itertools import islice

from raft.row_machine.layers import KeyFrom, Layer, row_bytes, successor
from raft.row_machine.stored_table import Statements, StoredTable, row_hash


class Table:
    """One table. Use it only under the lock of its database. All methods raise StorageError."""

    key_from: KeyFrom

    def __init__(self, database: Statements, name: str, cache_bytes: int = 0) -> None:
        self.name = name
        self.stored = StoredTable(database, name)
        self.count = 0
        self.hash_sum = 0
        """The sum of the rows' hashes. It does not depend on the order of the writes."""
        self._cache: dict[str, bytes] = {}
        self._cache_bytes = cache_bytes
        self._cached_bytes = 0
        self._use_layers([Layer()])

    def _use_layers(self, layers: list[Layer]) -> None:
        self._layers = layers
        self.unsealed = layers[0]
        """The newest layer, and the only one that changes."""
        self.key_from = self.stored.key_from
        for layer in reversed(layers):
            self.key_from = partial(layer.key_from, self.key_from)

    def get(self, key: str) -> bytes | None:
        """Return a row's text, and keep it in the cache."""
        if (text := self._cache.get(key)) is None and (text := self.peek(key)) is not None:
            self._remember(key, text)
        return text

    def peek(self, key: str) -> bytes | None:
        """Return a row's text, and leave the cache as it is."""
        if (text := self._cache.get(key)) is not None:
            return text
        for layer in self._layers:
            if key in layer.texts:
                return layer.texts[key]
        return self.stored.get(key)

    def keys(self) -> Iterator[str]:
        start = ""
        while (key := self.key_from(start)) is not None:
            yield key
            start = successor(key)

    def replace(self, key: str, old: bytes | None, text: bytes | None) -> None:
        """Write a row, or delete it if `text` is None. `old` is what `get` returns for its key."""
        if text == old:
            return
        self.unsealed.replace(key, old, text)
        if old is not None:
            self.count -= 1
            self.hash_sum -= row_hash(key, old)
        if text is not None:
            self.count += 1
            self.hash_sum += row_hash(key, text)
            self._remember(key, text)
        elif key in self._cache:
            self._cached_bytes -= row_bytes(key, self._cache.pop(key))

    def put(self, key: str, text: bytes | None) -> None:
        self.replace(key, self.get(key), text)

    def _remember(self, key: str, text: bytes) -> None:
        """Cache a row, and drop those that were cached first. One that is in use costs one read to return."""
        if not self._cache_bytes:
            return
        cached, self._cache[key] = self._cache.get(key), text
        self._cached_bytes += row_bytes(key, text) if cached is None else len(text) - len(cached)
        while self._cached_bytes > self._cache_bytes:
            for oldest in list(islice(self._cache, len(self._cache) // 64 + 1)):
                self._cached_bytes -= row_bytes(oldest, self._cache.pop(oldest))

    def seal(self) -> Layer:
        """Begin a new layer, and return the former one, which is read until it is released."""
        self._use_layers([Layer(), *self._layers])
        return self._layers[1]

    def release_oldest(self) -> None:
        """Drop the oldest sealed layer, now that reads of SQLite find its rows."""
        self._use_layers(self._layers[:-1])
        self.stored.forget_page()

    def unstored(self) -> dict[str, bytes | None]:
        """Return a copy of the writes in all layers."""
        texts: dict[str, bytes | None] = {}
        for layer in reversed(self._layers):
            texts |= layer.texts
        return texts
