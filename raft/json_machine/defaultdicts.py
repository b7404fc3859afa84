"""Keeps reads from changing a state that contains defaultdicts.

Looking up a missing key inserts it into a defaultdict, but only on the member that served the read. So the
size of each defaultdict is recorded before a reader gets the state. Keys beyond that size are excluded from
images and digests, and are removed before the next command.

The state consists of ordinary objects, so defaultdicts must be searched for. The whole state is searched when
it is loaded, saved or hashed. Before a read, the search is limited, and prefers the newest values.
"""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from threading import Lock
from typing import Any, Final

SEARCHED_VALUES_MAX: Final = 1024
"""The limit on values searched before a read, which takes up to about 0.2 ms."""
NEWEST_VALUES: Final = 32
"""How many values to search in a container that exceeds that limit."""
CLEANUPS_PER_READ_MAX: Final = 1024
"""With more defaultdicts than this, added keys stay until the next command, so that reads remain fast."""

_CONTAINERS: Final = frozenset({dict, defaultdict, Counter, OrderedDict, list, deque, tuple})


class Defaultdicts:
    """The defaultdicts of one state. Thread-safe, since the state is saved in another thread."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._known: dict[int, defaultdict[Any, Any]] = {}
        self._sizes: dict[int, int] = {}
        """The size of each defaultdict after the last command, keyed by id. Empty unless `_is_read`."""
        self._is_read = self._is_applying = False

    def before_read(self, state: object) -> None:
        with self._lock:
            if self._is_applying:
                return
            if not self._is_read:
                self._known |= _search(state, SEARCHED_VALUES_MAX)
                self._sizes = {key: len(mapping) for key, mapping in self._known.items()}
                self._is_read = True
            elif len(self._sizes) <= CLEANUPS_PER_READ_MAX:
                self._remove_added_keys()

    @contextmanager
    def applying(self) -> Iterator[None]:
        """Keep the changes that are made to the state within this block."""
        with self._lock:
            self._remove_added_keys()
            self._sizes, self._is_read, self._is_applying = {}, False, True
        try:
            yield
        finally:
            self._is_applying = False

    def _remove_added_keys(self) -> None:
        for key, size in self._sizes.items():
            mapping = self._known[key]
            while len(mapping) > size:
                mapping.popitem()

    def items_of(self, mapping: defaultdict[Any, Any]) -> Iterator[tuple[Any, Any]]:
        """Return the items that commands have put into `mapping`. Later lookups do not affect them."""
        with self._lock:
            copied, key = mapping.copy(), id(mapping)
            self._known[key] = mapping
            size = self._sizes.setdefault(key, len(copied)) if self._is_read else len(copied)
        return islice(copied.items(), size)

    def search(self, state: object) -> None:
        """Find all defaultdicts of `state`, and forget any others."""
        found = _search(state, sys.maxsize)
        with self._lock:
            self._known = found
            if self._is_read:
                self._sizes = {key: self._sizes.get(key, len(mapping)) for key, mapping in found.items()}


def _search(state: object, values_max: int) -> dict[int, defaultdict[Any, Any]]:
    found: dict[int, defaultdict[Any, Any]] = {}
    visited: set[int] = set()
    queue: deque[Any] = deque([state] if type(state) in _CONTAINERS else ())
    while queue:
        container = queue.popleft()
        if type(container) is defaultdict:
            found[id(container)] = container
        if values_max <= 0 or id(container) in visited:
            continue
        visited.add(id(container))
        fits_limit = len(container) <= values_max
        if fits_limit and type(container) is defaultdict:
            container = container.copy()  # a full search runs in a thread, while readers may add keys
        count = len(container) if fits_limit else NEWEST_VALUES
        values_max -= count + 1
        values = container.values() if isinstance(container, dict) else container
        queue.extend([value for value in islice(reversed(values), count) if type(value) in _CONTAINERS])
    return found
