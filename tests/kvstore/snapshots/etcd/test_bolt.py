"""The reader and the writer of bbolt files."""

import io
from contextlib import suppress
from random import Random

import pytest

from kvstore.snapshots.backup import SnapshotDamaged, SnapshotUnusable
from kvstore.snapshots.etcd import bolt
from kvstore.snapshots.etcd.bolt import BRANCH_ELEMENT, LEAF_ELEMENT, PAGE_HEADER, BoltReader, Meta
from tests.support.kvstore.etcd_files import Bucket, database

PAGE = 512


def entries(data: bytes, name: bytes = b"b") -> list[tuple[bytes, bytes]]:
    reader = BoltReader(io.BytesIO(data), len(data))
    found = list(reader.bucket(name) or ())
    assert all(data[entry.offset :].startswith(entry.value) for entry in found[:20])
    return [entry[:2] for entry in found]


def random_bucket(random: Random) -> Bucket:
    key_bytes, value_bytes = random.choice([1, 17, 600]), random.choice([0, 40, 3000])
    return {
        random.randbytes(random.randint(1, key_bytes)): random.randbytes(random.randint(0, value_bytes))
        for _ in range(random.choice([0, 1, 2, 30, 200]))
    }


def by_hand(*pages: bytes) -> bytes:
    """Return a database whose bucket `b` has its root in page 3. `pages` begin there."""
    root = leaf(2, b"b", bolt.BUCKET.pack(3, 0), bolt.BUCKET_FLAG)
    return with_meta(root, *pages)


def with_meta(*pages: bytes) -> bytes:
    meta = PAGE_HEADER.pack(0, bolt.META_PAGE, 0, 0) + Meta(PAGE, 2, 0, 2 + len(pages), 1).packed()
    return b"".join(page.ljust(PAGE, b"\x00") for page in (meta, b"", *pages))


def leaf(number: int, key: bytes, value: bytes, flags: int = 0) -> bytes:
    element = LEAF_ELEMENT.pack(flags, LEAF_ELEMENT.size, len(key), len(value))
    return PAGE_HEADER.pack(number, bolt.LEAF_PAGE, 1, 0) + element + key + value


def branch(number: int, *children: int) -> bytes:
    elements = b"".join(BRANCH_ELEMENT.pack(0, 0, child) for child in children)
    return PAGE_HEADER.pack(number, bolt.BRANCH_PAGE, len(children), 0) + elements


@pytest.mark.sampled(cases=10)
@pytest.mark.parametrize("seed", range(25))
def test_what_is_written_is_read_and_has_the_shape_that_bbolt_requires(seed: int) -> None:
    random = Random(seed)
    buckets = {b"bucket %d" % number: random_bucket(random) for number in random.sample(range(99), 3)}
    buckets |= {b"empty %d" % number: {} for number in range(random.choice([0, 40]))}
    page_bytes = random.choice([512, 4096])
    data = database(buckets, page_bytes, random.choice([1, 8]))
    for name, bucket in buckets.items():
        assert entries(data, name) == sorted(bucket.items())

    def first_key(number: int) -> bytes:
        """Also check the node's subtree, and claim its pages."""
        start = number * page_bytes + PAGE_HEADER.size
        _, kind, count, overflow = PAGE_HEADER.unpack_from(data, number * page_bytes)
        claimed.extend(range(number, number + 1 + overflow))
        assert kind == bolt.LEAF_PAGE or count >= 2
        keys = []
        for at in range(start, start + count * bolt.ELEMENT_BYTES, bolt.ELEMENT_BYTES):
            if kind == bolt.BRANCH_PAGE:
                position, key_bytes, child = BRANCH_ELEMENT.unpack_from(data, at)
                assert data[at + position : at + position + key_bytes] == first_key(child)
            else:
                flags, position, key_bytes, _ = LEAF_ELEMENT.unpack_from(data, at)
                if flags:
                    first_key(bolt.BUCKET.unpack_from(data, at + position + key_bytes)[0])
            keys.append(data[at + position : at + position + key_bytes])
        return min(keys, default=b"")

    meta = Meta.unpacked(data[PAGE_HEADER.size :][: bolt.META_BYTES])
    claimed = [0, 1, meta.free_list_page]
    first_key(meta.root_page)
    assert sorted(claimed) == list(range(len(data) // page_bytes))


@pytest.mark.parametrize("seed", range(5))
def test_damage_raises_only_its_own_error(seed: int) -> None:
    random = Random(seed)
    whole = database({b"b": {b"%03d" % number: bytes(number) for number in range(60)}})
    for _ in range(100):
        data = bytearray(whole)
        for _ in range(random.randint(1, 3)):
            data[random.randrange(0, len(data), PAGE) + random.randrange(64)] = random.randrange(256)
        with suppress(SnapshotUnusable):
            found = entries(bytes(data))
            assert found == sorted(found)


def test_every_truncation_is_noticed_before_a_bucket_is_read() -> None:
    data = database({b"b": {b"k": bytes(900)}})
    for length in range(0, len(data), 31):
        with pytest.raises(SnapshotDamaged):
            BoltReader(io.BytesIO(data[:length]), length)


def test_an_inline_bucket() -> None:
    inline = bolt.BUCKET.pack(0, 0) + leaf(0, b"key", b"value")
    assert entries(with_meta(leaf(2, b"b", inline, bolt.BUCKET_FLAG))) == [(b"key", b"value")]
    with pytest.raises(SnapshotDamaged, match="does not fit"):
        entries(with_meta(leaf(2, b"b", inline[:-1], bolt.BUCKET_FLAG)))


@pytest.mark.parametrize("newer", [0, 1])
def test_the_newer_meta_page_counts_unless_it_is_torn(newer: int) -> None:
    roots = [leaf(2 + n, b"b", bolt.BUCKET.pack(0, 0) + leaf(0, b"%d" % n, b""), 1) for n in (0, 1)]
    data = bytearray(with_meta(*roots))
    for number in (0, 1):
        at = number * PAGE + PAGE_HEADER.size
        data[at : at + bolt.META_BYTES] = Meta(PAGE, 2 + number, 0, 4, 7 + (number == newer)).packed()
    assert entries(bytes(data)) == [(b"%d" % newer, b"")]
    data[newer * PAGE + 40] ^= 1
    assert entries(bytes(data)) == [(b"%d" % (1 - newer), b"")]


@pytest.mark.parametrize(
    ("pages", "reason"),
    [
        ([branch(3, 3)], "do not form a tree"),
        (
            [*(branch(n, *[n + 1] * 30) for n in range(3, 20)), PAGE_HEADER.pack(20, bolt.LEAF_PAGE, 0, 0)],
            "do not form a tree",
        ),
        ([*(branch(n, n + 1) for n in range(3, 99)), leaf(99, b"k", b"")], "do not form a tree"),
        ([branch(3, 4, 5), leaf(4, b"k", b""), leaf(5, b"a", b"")], "not in order"),
        ([branch(3, 4)], "page 4, which does not exist"),
        ([branch(3, 1)], "page 1, which does not exist"),
        ([branch(3)], "neither a branch nor a leaf"),
        ([leaf(4, b"k", b"")], "header of a page"),
        ([PAGE_HEADER.pack(3, bolt.LEAF_PAGE, 0, 1)], "header of a page"),
        ([PAGE_HEADER.pack(3, bolt.LEAF_PAGE, 99, 0)], "overflow the page"),
        ([leaf(3, b"k", bytes(PAGE))[:PAGE]], "does not fit"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_broken_tree_is_named(pages: list[bytes], reason: str) -> None:
    with pytest.raises(SnapshotDamaged, match=reason):
        entries(by_hand(*pages))


def test_an_entry_that_no_member_could_hold_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bolt, "ENTRY_BYTES_MAX", 100)
    with pytest.raises(SnapshotUnusable, match="has 101 bytes, and the limit is 100"):
        entries(database({b"b": {b"k": bytes(100)}}))
