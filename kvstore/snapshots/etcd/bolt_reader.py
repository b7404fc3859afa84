"""Reads a bbolt database (bolt.py) that may be damaged.

Every number from the file is checked before it is used, so the work is linear in the size of the file,
whatever it holds. The file is not mapped, and only one entry is in memory at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import BinaryIO, Final, NamedTuple

from kvstore.snapshots.backup import SnapshotDamaged, SnapshotUnusable
from kvstore.snapshots.etcd import bolt
from kvstore.snapshots.etcd.bolt import ELEMENT_BYTES, PAGE_HEADER, Meta

PAGE_SIZES: Final = tuple(2**exponent for exponent in range(9, 17))

DEPTH_MAX: Final = 64
"""Every branch has at least two children, so no real tree is this deep."""

ENTRY_BYTES_MAX: Final = 61 * 1024 * 1024
"""A key and its value. The largest request that a member can be configured for has 60 MiB."""


class Entry(NamedTuple):
    key: bytes
    value: bytes
    offset: int
    """Where the value is in the file."""
    is_bucket: bool


class _Node(NamedTuple):
    """A branch or a leaf, with its extent in the file."""

    start: int
    end: int
    kind: int
    elements: int


class BoltReader:
    """All methods raise SnapshotUnusable and OSError."""

    def __init__(self, file: BinaryIO, size_bytes: int) -> None:
        """The database is in the first `size_bytes` of `file`."""
        self._file = file
        self._size_bytes = size_bytes
        self._meta = self._newest_meta()
        self.used_bytes = self._meta.pages * self._meta.page_bytes
        if self.used_bytes > size_bytes:
            raise SnapshotDamaged(size_bytes, f"it is truncated: its pages need {self.used_bytes} bytes")

    def buckets(self) -> Iterator[tuple[bytes, Iterator[Entry]]]:
        """Yield the name of each bucket, with its entries in the order of their keys."""
        for entry in self._entries(self._page(self._meta.root_page, 0)):
            yield entry.key, self._entries(self._root_of(entry))

    def bucket(self, name: bytes) -> Iterator[Entry] | None:
        """Return the entries of a bucket in the order of their keys; None if there is no such bucket."""
        return next((entries for each, entries in self.buckets() if each == name), None)

    def read(self, offset: int, size_bytes: int) -> bytes:
        self._file.seek(offset)
        data = self._file.read(size_bytes)
        if len(data) != size_bytes:
            raise SnapshotDamaged(offset, "it is truncated")
        return data

    def _newest_meta(self) -> Meta:
        """A crash may have torn one of the two. If that is the first, the page size is unknown."""
        first = self._meta_at(0)
        sizes = (first.page_bytes,) if first else PAGE_SIZES
        valid = [meta for meta in (first, *map(self._meta_at, sizes)) if meta]
        if not valid:
            raise SnapshotDamaged(0, "it has no valid meta page")
        return max(valid, key=lambda meta: meta.transaction)

    def _meta_at(self, offset: int) -> Meta | None:
        if offset + PAGE_HEADER.size + bolt.META_BYTES > self._size_bytes:
            return None
        meta = Meta.unpacked(self.read(offset + PAGE_HEADER.size, bolt.META_BYTES))
        return meta if meta and meta.page_bytes in PAGE_SIZES and offset in (0, meta.page_bytes) else None

    def _root_of(self, bucket: Entry) -> _Node:
        if bucket.is_bucket and len(bucket.value) >= bolt.BUCKET.size:
            root_page, _ = bolt.BUCKET.unpack_from(bucket.value)
            if root_page:
                return self._page(root_page, bucket.offset)
            if len(bucket.value) >= bolt.BUCKET.size + PAGE_HEADER.size:
                _, kind, elements, _ = PAGE_HEADER.unpack_from(bucket.value, bolt.BUCKET.size)
                return _Node(
                    bucket.offset + bolt.BUCKET.size, bucket.offset + len(bucket.value), kind, elements
                )
        raise SnapshotDamaged(bucket.offset, "a bucket is invalid")

    def _page(self, number: int, referrer: int) -> _Node:
        """`referrer`: the offset of what points to this page."""
        if not bolt.META_PAGES <= number < self._meta.pages:
            raise SnapshotDamaged(referrer, f"it points to page {number}, which does not exist")
        start = number * self._meta.page_bytes
        own_number, kind, elements, overflow = PAGE_HEADER.unpack(self.read(start, PAGE_HEADER.size))
        end = start + (1 + overflow) * self._meta.page_bytes
        if own_number != number or end > self.used_bytes:
            raise SnapshotDamaged(start, "the header of a page is invalid")
        return _Node(start, end, kind, elements)

    def _entries(self, root: _Node) -> Iterator[Entry]:
        last = b""
        for leaf in self._leaves(root):
            for entry in self._leaf_entries(leaf):
                if entry.key <= last:
                    raise SnapshotDamaged(leaf.start, "the keys of a bucket are not in order")
                last = entry.key
                yield entry

    def _leaves(self, root: _Node) -> Iterator[_Node]:
        path = [iter([root])]
        visited_bytes = 0
        while path:
            node = next(path[-1], None)
            if node is None:
                path.pop()
                continue
            visited_bytes += node.end - node.start
            if visited_bytes > self.used_bytes or len(path) > DEPTH_MAX:
                raise SnapshotDamaged(node.start, "its pages do not form a tree")
            if node.kind == bolt.LEAF_PAGE:
                yield node
            elif node.kind == bolt.BRANCH_PAGE and node.elements:
                path.append(self._children(node))
            else:
                raise SnapshotDamaged(node.start, "a page is neither a branch nor a leaf")

    def _children(self, branch: _Node) -> Iterator[_Node]:
        for _, _, number in bolt.BRANCH_ELEMENT.iter_unpack(self._elements(branch)):
            yield self._page(number, branch.start)

    def _leaf_entries(self, leaf: _Node) -> Iterator[Entry]:
        element = leaf.start + PAGE_HEADER.size
        end = element + leaf.elements * ELEMENT_BYTES
        for flags, position, key_bytes, value_bytes in bolt.LEAF_ELEMENT.iter_unpack(self._elements(leaf)):
            # bbolt leaves no gaps. Insisting on that detects most changes of a size or of the count.
            start, end = end, end + key_bytes + value_bytes
            if element + position != start or end > leaf.end:
                raise SnapshotDamaged(element, "an entry does not fit its page")
            if end - start > ENTRY_BYTES_MAX:
                raise SnapshotUnusable(
                    f"the entry at byte {start} has {end - start} bytes, and the limit is {ENTRY_BYTES_MAX}"
                )
            data = self.read(start, end - start)
            yield Entry(data[:key_bytes], data[key_bytes:], start + key_bytes, flags == bolt.BUCKET_FLAG)
            element += ELEMENT_BYTES

    def _elements(self, node: _Node) -> bytes:
        start, size_bytes = node.start + PAGE_HEADER.size, node.elements * ELEMENT_BYTES
        if start + size_bytes > node.end:
            raise SnapshotDamaged(node.start, "the elements of a page do not fit it")
        return self.read(start, size_bytes)
