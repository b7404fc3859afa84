"""Reads and writes bbolt files: named buckets, each a B+ tree of keys and values, in fixed-size pages.

    part            fields, with their sizes in bytes
    --------------  -----------------------------------------------------------------------------------------
    page header     page number 8, kind 2, number of elements 2, number of further pages that it occupies 4
    meta page       header; magic 4, version 4, page size 4, flags 4, root page 8, sequence 8, page of the
                    free list 8, number of pages 8, transaction id 8; FNV-1a of these fields 8
    branch page     header; for each child: position 4, key size 4, page 8; then the keys
    leaf page       header; for each entry: flags 4, position 4, key size 4, value size 4; then each key,
                    followed by its value
    bucket          root page 8, sequence 8. If the root page is 0, a leaf page follows inline

Pages 0 and 1 are meta pages; the valid one with the higher transaction id wins. It points to the root of a
tree whose values are the buckets. Positions are relative to their own element. Numbers have the byte
order of the machine that wrote the file; only little endian is supported. No other page has a checksum.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

from kvstore.snapshots.backup import SnapshotDamaged, SnapshotUnusable

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2

PAGE_HEADER: Final = Struct("<QHHI")
BRANCH_ELEMENT: Final = Struct("<IIQ")
LEAF_ELEMENT: Final = Struct("<IIII")
ELEMENT_BYTES: Final = 16
BUCKET: Final = Struct("<QQ")

BRANCH_PAGE: Final = 0x01
LEAF_PAGE: Final = 0x02
META_PAGE: Final = 0x04
FREE_LIST_PAGE: Final = 0x10
BUCKET_FLAG: Final = 0x01
"""Marks a leaf element whose value is a bucket."""

META_PAGES: Final = 2

_META_FIELDS: Final = Struct("<IIIIQQQQQ")
META_BYTES: Final = _META_FIELDS.size + 8
SIGNATURE_BYTES: Final = PAGE_HEADER.size + 4

PAGE_SIZES: Final = tuple(2**exponent for exponent in range(9, 17))

DEPTH_MAX: Final = 64
"""Every branch has at least two children, so no real tree is this deep."""

ENTRY_BYTES_MAX: Final = 61 * 1024 * 1024
"""Limit for a key plus its value. The configurable request size is at most 60 MiB."""

PAGE_BYTES: Final = 4096

NODE_PAGES: Final = 8
"""With one page per node, values of a few kilobytes would waste half of the file, and of etcd's quota. bbolt
splits a larger node on its first modification."""

_CHILDREN_MIN: Final = 2
"""bbolt panics when it rebalances the only child of a branch."""


class Meta(NamedTuple):
    page_bytes: int
    root_page: int
    free_list_page: int
    pages: int
    transaction: int

    def packed(self) -> bytes:
        page_bytes, root_page, *rest = self
        fields = _META_FIELDS.pack(MAGIC, VERSION, page_bytes, 0, root_page, 0, *rest)
        return fields + _fnv1a(fields)

    @classmethod
    def unpacked(cls, data: bytes) -> Meta | None:
        """The inverse of `packed`. Return None for invalid data."""
        fields, checksum = data[: _META_FIELDS.size], data[_META_FIELDS.size :]
        if checksum != _fnv1a(fields):
            return None
        magic, version, page_bytes, _, root_page, _, *rest = _META_FIELDS.unpack(fields)
        return cls(page_bytes, root_page, *rest) if (magic, version) == (MAGIC, VERSION) else None


def has_signature(start: bytes) -> bool:
    """Return whether a file that begins with `start` is a bbolt database."""
    return start[PAGE_HEADER.size : SIGNATURE_BYTES] == MAGIC.to_bytes(4, "little")


def _fnv1a(data: bytes) -> bytes:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return value.to_bytes(8, "little")


class Entry(NamedTuple):
    key: bytes
    value: bytes
    offset: int
    """File offset of the value."""
    is_bucket: bool


class _Node(NamedTuple):
    """A branch or a leaf, with its extent in the file."""

    start: int
    end: int
    kind: int
    elements: int


class BoltReader:
    """Reads a database that may be corrupt. All methods raise SnapshotUnusable and OSError.

    Every number from the file is checked before it is used, so the work is linear in the size of the file,
    regardless of its contents. The file is not mapped, and only one entry is in memory at a time.
    """

    def __init__(self, file: BinaryIO, size_bytes: int) -> None:
        self._file = file
        self._size_bytes = size_bytes
        self._meta = self._newest_meta()
        self.used_bytes = self._meta.pages * self._meta.page_bytes
        if self.used_bytes > size_bytes:
            raise SnapshotDamaged(size_bytes, f"it is truncated: its pages need {self.used_bytes} bytes")

    def buckets(self) -> Iterator[tuple[bytes, Iterator[Entry]]]:
        """Yield the name of each bucket, with its entries in key order."""
        for entry in self._entries(self._read_page(self._meta.root_page, 0)):
            yield entry.key, self._entries(self._bucket_root(entry))

    def bucket(self, name: bytes) -> Iterator[Entry] | None:
        """Return a bucket's entries in key order, or None if it does not exist."""
        return next((entries for bucket_name, entries in self.buckets() if bucket_name == name), None)

    def read(self, offset: int, size_bytes: int) -> bytes:
        self._file.seek(offset)
        data = self._file.read(size_bytes)
        if len(data) != size_bytes:
            raise SnapshotDamaged(offset, "it is truncated")
        return data

    def _newest_meta(self) -> Meta:
        """Return the newest valid meta page. A crash may have torn one of the two; if that is the first, the
        page size is unknown."""
        first = self._read_meta(0)
        sizes = (first.page_bytes,) if first else PAGE_SIZES
        valid = [meta for meta in (first, *map(self._read_meta, sizes)) if meta]
        if not valid:
            raise SnapshotDamaged(0, "it has no valid meta page")
        return max(valid, key=lambda meta: meta.transaction)

    def _read_meta(self, offset: int) -> Meta | None:
        if offset + PAGE_HEADER.size + META_BYTES > self._size_bytes:
            return None
        meta = Meta.unpacked(self.read(offset + PAGE_HEADER.size, META_BYTES))
        return meta if meta and meta.page_bytes in PAGE_SIZES and offset in (0, meta.page_bytes) else None

    def _bucket_root(self, bucket: Entry) -> _Node:
        if bucket.is_bucket and len(bucket.value) >= BUCKET.size:
            root_page, _ = BUCKET.unpack_from(bucket.value)
            if root_page:
                return self._read_page(root_page, bucket.offset)
            if len(bucket.value) >= BUCKET.size + PAGE_HEADER.size:
                _, kind, elements, _ = PAGE_HEADER.unpack_from(bucket.value, BUCKET.size)
                return _Node(bucket.offset + BUCKET.size, bucket.offset + len(bucket.value), kind, elements)
        raise SnapshotDamaged(bucket.offset, "a bucket is invalid")

    def _read_page(self, number: int, referrer: int) -> _Node:
        """Read a page header. `referrer`: the file offset of the reference to this page."""
        if not META_PAGES <= number < self._meta.pages:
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
            if node.kind == LEAF_PAGE:
                yield node
            elif node.kind == BRANCH_PAGE and node.elements:
                path.append(self._children(node))
            else:
                raise SnapshotDamaged(node.start, "a page is neither a branch nor a leaf")

    def _children(self, branch: _Node) -> Iterator[_Node]:
        for _, _, number in BRANCH_ELEMENT.iter_unpack(self._elements(branch)):
            yield self._read_page(number, branch.start)

    def _leaf_entries(self, leaf: _Node) -> Iterator[Entry]:
        element = leaf.start + PAGE_HEADER.size
        end = element + leaf.elements * ELEMENT_BYTES
        for flags, position, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(self._elements(leaf)):
            # bbolt leaves no gaps. Enforcing that detects most corrupt sizes and counts.
            start, end = end, end + key_bytes + value_bytes
            if element + position != start or end > leaf.end:
                raise SnapshotDamaged(element, "an entry does not fit its page")
            if end - start > ENTRY_BYTES_MAX:
                raise SnapshotUnusable(
                    f"the entry at byte {start} has {end - start} bytes, and the limit is {ENTRY_BYTES_MAX}"
                )
            data = self.read(start, end - start)
            yield Entry(data[:key_bytes], data[key_bytes:], start + key_bytes, flags == BUCKET_FLAG)
            element += ELEMENT_BYTES

    def _elements(self, node: _Node) -> bytes:
        start, size_bytes = node.start + PAGE_HEADER.size, node.elements * ELEMENT_BYTES
        if start + size_bytes > node.end:
            raise SnapshotDamaged(node.start, "a page's elements overflow the page")
        return self.read(start, size_bytes)


class _Element(NamedTuple):
    key: bytes
    value: bytes = b""
    flags: int = 0
    child_page: int = 0


class BoltWriter:
    """Writes a database from sorted entries, in one pass. Call `add_bucket` for each bucket, in any order,
    and then `finish`. Both raise OSError.

    Each tree is built from the bottom up: a node is appended to the file as soon as it is full, and becomes
    an element of the level above. So memory holds about one node for each level.
    """

    def __init__(self, file: BinaryIO, page_bytes: int = PAGE_BYTES, node_pages: int = NODE_PAGES) -> None:
        """Write to `file`, which must be empty."""
        self._file = file
        self._page_bytes = page_bytes
        self._node_bytes = node_pages * page_bytes
        self._pages = META_PAGES
        self.root_pages: dict[bytes, int] = {}
        """Root page of each bucket added so far."""
        file.seek(self._pages * page_bytes)

    def add_bucket(self, name: bytes, entries: Iterable[tuple[bytes, bytes]]) -> None:
        """Write a bucket. `entries` must be in strictly ascending key order."""
        self.root_pages[name] = self._write_tree(LEAF_PAGE, (_Element(*entry) for entry in entries))

    def finish(self) -> int:
        """Complete the database, and return its size in bytes."""
        buckets = (
            _Element(name, BUCKET.pack(root_page, 0), BUCKET_FLAG)
            for name, root_page in sorted(self.root_pages.items())
        )
        root_page = self._write_tree(LEAF_PAGE, buckets)
        free_list_page = self._append(FREE_LIST_PAGE, 0, [])
        self._file.seek(0)
        for number in range(META_PAGES):
            meta = Meta(self._page_bytes, root_page, free_list_page, self._pages, transaction=number)
            page = PAGE_HEADER.pack(number, META_PAGE, 0, 0) + meta.packed()
            self._file.write(page.ljust(self._page_bytes, b"\x00"))
        return self._pages * self._page_bytes

    def _write_tree(self, kind: int, elements: Iterator[_Element]) -> int:
        """Write a level of nodes and all levels above it. Return the root page."""
        groups = self._split_into_nodes(elements, _CHILDREN_MIN if kind == BRANCH_PAGE else 1)
        nodes = (self._write_node(kind, group) for group in groups)
        first = list(islice(nodes, 2))
        return first[0].child_page if len(first) == 1 else self._write_tree(BRANCH_PAGE, chain(first, nodes))

    def _split_into_nodes(self, elements: Iterator[_Element], count_min: int) -> Iterator[list[_Element]]:
        """Split `elements` into nodes of at least `count_min` each, unless there is only one node."""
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

    def _write_node(self, kind: int, group: list[_Element]) -> _Element:
        """Write a node, and return its element for the level above."""
        heads, bodies = list[bytes](), list[bytes]()
        position = len(group) * ELEMENT_BYTES
        for key, value, flags, child_page in group:
            if kind == LEAF_PAGE:
                heads.append(LEAF_ELEMENT.pack(flags, position, len(key), len(value)))
            else:
                heads.append(BRANCH_ELEMENT.pack(position, len(key), child_page))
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
