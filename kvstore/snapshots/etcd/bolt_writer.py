"""Writes a bbolt database (bolt.py) from sorted entries, in one pass.

Each tree is built from the bottom up: a node is appended to the file as soon as it is full, and becomes an
element of the level above. So memory holds about one node for each level.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import BinaryIO, Final, NamedTuple

from kvstore.snapshots.etcd import bolt
from kvstore.snapshots.etcd.bolt import ELEMENT_BYTES, PAGE_HEADER, Meta

PAGE_BYTES: Final = 4096

NODE_PAGES: Final = 8
"""With one page for each node, values of a few kilobytes would waste half of the file, and so of etcd's
quota. bbolt splits a larger node when it first changes it."""

_CHILDREN_MIN: Final = 2
"""bbolt panics when it rebalances the only child of a branch."""


class _Element(NamedTuple):
    key: bytes
    value: bytes = b""
    flags: int = 0
    child_page: int = 0


class BoltWriter:
    """Call `add_bucket` for each bucket, in any order, and then `finish`. Both raise OSError."""

    def __init__(self, file: BinaryIO, page_bytes: int = PAGE_BYTES, node_pages: int = NODE_PAGES) -> None:
        """`file` must be empty."""
        self._file = file
        self._page_bytes = page_bytes
        self._node_bytes = node_pages * page_bytes
        self._pages = bolt.META_PAGES
        self.root_pages: dict[bytes, int] = {}
        """The buckets that have been added."""
        file.seek(self._pages * page_bytes)

    def add_bucket(self, name: bytes, entries: Iterable[tuple[bytes, bytes]]) -> None:
        """`entries`: keys and values, in strictly ascending order of the keys."""
        self.root_pages[name] = self._tree(bolt.LEAF_PAGE, (_Element(*entry) for entry in entries))

    def finish(self) -> int:
        """Complete the database, and return its size in bytes."""
        buckets = (
            _Element(name, bolt.BUCKET.pack(root_page, 0), bolt.BUCKET_FLAG)
            for name, root_page in sorted(self.root_pages.items())
        )
        root_page = self._tree(bolt.LEAF_PAGE, buckets)
        free_list_page = self._append(bolt.FREE_LIST_PAGE, 0, [])
        self._file.seek(0)
        for number in range(bolt.META_PAGES):
            meta = Meta(self._page_bytes, root_page, free_list_page, self._pages, transaction=number)
            page = PAGE_HEADER.pack(number, bolt.META_PAGE, 0, 0) + meta.packed()
            self._file.write(page.ljust(self._page_bytes, b"\x00"))
        return self._pages * self._page_bytes

    def _tree(self, kind: int, elements: Iterator[_Element]) -> int:
        """Write a level of nodes and all levels above it. Return the root page."""
        groups = self._groups(elements, _CHILDREN_MIN if kind == bolt.BRANCH_PAGE else 1)
        nodes = (self._node(kind, group) for group in groups)
        first = list(islice(nodes, 2))
        return first[0].child_page if len(first) == 1 else self._tree(bolt.BRANCH_PAGE, chain(first, nodes))

    def _groups(self, elements: Iterator[_Element], count_min: int) -> Iterator[list[_Element]]:
        """Split `elements` into nodes, of which none has fewer than `count_min` unless it is the only one."""
        full: list[_Element] = []
        group: list[_Element] = []
        size_bytes = PAGE_HEADER.size
        for element in elements:
            element_bytes = ELEMENT_BYTES + len(element.key) + len(element.value)
            if size_bytes + element_bytes > self._node_bytes and len(group) >= count_min:
                full, group, size_bytes = group, [], PAGE_HEADER.size
            group.append(element)
            size_bytes += element_bytes
            if full and len(group) >= count_min:
                yield full
                full = []
        yield full + group

    def _node(self, kind: int, group: list[_Element]) -> _Element:
        """Write a node, and return its element for the level above."""
        heads, bodies = list[bytes](), list[bytes]()
        position = len(group) * ELEMENT_BYTES
        for key, value, flags, child_page in group:
            if kind == bolt.LEAF_PAGE:
                heads.append(bolt.LEAF_ELEMENT.pack(flags, position, len(key), len(value)))
            else:
                heads.append(bolt.BRANCH_ELEMENT.pack(position, len(key), child_page))
            bodies += (key, value)
            position += len(key) + len(value) - ELEMENT_BYTES
        page = self._append(kind, len(group), heads + bodies)
        return _Element(group[0].key if group else b"", child_page=page)

    def _append(self, kind: int, elements: int, parts: list[bytes]) -> int:
        """Write a page with its overflow pages, and return its number."""
        size_bytes = PAGE_HEADER.size + sum(map(len, parts))
        padding = bytes(-size_bytes % self._page_bytes)
        number, pages = self._pages, (size_bytes + len(padding)) // self._page_bytes
        self._file.writelines([PAGE_HEADER.pack(number, kind, elements, pages - 1), *parts, padding])
        self._pages += pages
        return number
