"""The format of a backup: what was written comes back, and anything else is refused."""

import hashlib
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.mvcc.keys import FORMAT, index_prefix, pack_revision
from kvstore.mvcc.scans import in_slices
from kvstore.snapshots.backup import (
    _HEADER,
    CHUNK_BYTES,
    CHUNK_BYTES_MAX,
    MAGIC,
    SnapshotDamaged,
    SnapshotHeader,
    SnapshotReader,
    SnapshotVerifier,
    SnapshotVersionUnknown,
    _chunk,
    crc32,
    snapshot_pieces,
)
from kvstore.snapshots.chunks import RECORD_BYTES_MAX
from quorumlog_server.settings.flags import REQUEST_BYTES_MAX
from tests.support.kvstore.helpers import encode_backup

HEADER = SnapshotHeader(FORMAT, 0xC1, 0xA1, 77, 3, 42, -1, 1_790_000_000_000)
SMALL = [(b"c" + bytes([i]), b"value" * i) for i in range(4)]


def written(records: list[tuple[bytes, bytes]], header: SnapshotHeader = HEADER) -> bytes:
    return encode_backup(header, records)


def read(data: bytes) -> tuple[SnapshotReader, list[tuple[bytes, bytes]]]:
    reader = SnapshotReader(io.BytesIO(data), len(data))
    return reader, [record for records in reader.chunks() for record in records]


def in_chunks(*chunks: list[tuple[bytes, bytes]]) -> bytes:
    """Return a file with correct checksums, whatever the chunks contain."""
    data = b"".join(list(snapshot_pieces(HEADER, []))[:1])
    for records in chunks:
        pairs = (len(k).to_bytes(4) + len(v).to_bytes(4) + k + v for k, v in records)
        data += _chunk(b"".join(pairs))
    data += bytes(8) + sum(map(len, chunks)).to_bytes(8)
    return data + hashlib.sha256(data).digest()


@pytest.mark.slow
@given(st.dictionaries(st.binary(min_size=1, max_size=40), st.binary(max_size=2 * CHUNK_BYTES), max_size=20))
def test_round_trip(records: dict[bytes, bytes]) -> None:
    data = written(sorted(records.items()))
    reader, found = read(data)
    assert found == sorted(records.items())
    assert reader.summary.header == HEADER
    assert reader.summary.records == len(records)
    assert reader.summary.size_bytes == len(data)
    assert reader.summary.digest == data[-32:] == hashlib.sha256(data[:-32]).digest()


def test_the_largest_record_of_a_store_fits() -> None:
    """The index escapes each zero byte of a key, and a key may be as large as a request."""
    shortest = len(index_prefix(b"") + pack_revision(1, 0))
    for_a_thousand = len(index_prefix(bytes(1000))) - len(index_prefix(b""))
    largest = shortest + for_a_thousand * REQUEST_BYTES_MAX // 1000
    # With the most that may lie in a chunk before it.
    assert largest + 2 * CHUNK_BYTES < min(CHUNK_BYTES_MAX, RECORD_BYTES_MAX)


def test_pieces_are_small_and_made_when_asked_for() -> None:
    taken = 0

    def many() -> object:
        nonlocal taken
        for number in range(100_000):
            taken += 1
            yield number.to_bytes(8), b"x" * 100

    pieces = snapshot_pieces(HEADER, in_slices(many()))
    next(pieces)
    assert taken == 0
    sizes = [len(next(pieces)) for _ in range(3)]
    assert taken < 3 * 4000
    assert max(sizes) <= CHUNK_BYTES


def test_a_cut_at_any_byte_is_refused() -> None:
    data = written(SMALL)
    for length in range(len(data)):
        with pytest.raises(SnapshotDamaged) as caught:
            read(data[:length])
        assert 0 <= caught.value.offset <= length
        assert f"at byte {caught.value.offset}" in str(caught.value)


def test_a_file_that_shrinks_while_it_is_read_is_refused() -> None:
    data = written(SMALL)
    for length in range(len(data)):
        with pytest.raises(SnapshotDamaged):
            reader = SnapshotReader(io.BytesIO(data[:length]), len(data))
            list(reader.chunks())


@pytest.mark.parametrize("mask", [0x01, 0x80, 0xFF])
def test_a_flip_in_any_byte_is_refused(mask: int) -> None:
    data = written(SMALL)
    for position in range(len(data)):
        flipped = bytearray(data)
        flipped[position] ^= mask
        with pytest.raises(SnapshotDamaged) as caught:
            read(bytes(flipped))
        assert caught.value.offset <= position


def test_what_follows_the_end_is_refused() -> None:
    data = written(SMALL)
    with pytest.raises(SnapshotDamaged) as caught:
        read(data + b"\x00")
    assert caught.value.offset == len(data)


def with_footer(records: list[tuple[bytes, bytes]]) -> bytes:
    return encode_backup(HEADER, records, has_footer=True)


def test_a_footer_of_any_length_leaves_the_backup_the_same() -> None:
    for length in range(512):
        records = [(b"c", bytes(length))]
        plain = written(records)
        data = with_footer(records)
        assert len(data) % 512 == 32 and data[-32:] == hashlib.sha256(data[:-32]).digest()
        reader, found = read(data)
        assert (found, reader.summary.digest) == (records, plain[-32:])


def test_a_damaged_footer_is_refused() -> None:
    plain = written(SMALL)
    data = with_footer(SMALL)
    not_zeros = data[:-33] + b"x"
    damaged = [data + b"\x00", not_zeros + hashlib.sha256(not_zeros).digest()]
    for position in range(len(plain), len(data)):
        damaged.append(data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :])
    damaged += [data[:length] for length in range(len(plain) + 1, len(data))]
    for each in damaged:
        with pytest.raises(SnapshotDamaged):
            read(each)


@pytest.mark.parametrize("data", [b"", b"\x00" * 4096, b"SQLite format 3\x00" * 300, MAGIC, MAGIC * 400])
def test_other_files_are_refused(data: bytes) -> None:
    with pytest.raises(SnapshotDamaged):
        read(data)


@given(st.binary(max_size=400))
def test_garbage_after_the_magic_number_is_refused(garbage: bytes) -> None:
    with pytest.raises(SnapshotDamaged):
        read(MAGIC + garbage)


def test_whole_chunks_that_hold_nonsense_are_refused() -> None:
    assert read(in_chunks(SMALL))[1] == SMALL
    for chunks, reason in (
        ([SMALL, SMALL], "order"),
        ([SMALL[::-1]], "order"),
        ([[(b"", b"")]], "does not fit"),
    ):
        with pytest.raises(SnapshotDamaged, match=reason):
            read(in_chunks(*chunks))
    head = next(snapshot_pieces(HEADER, []))
    for payload in (b"abc", (5).to_bytes(4) + (9).to_bytes(4) + b"short"):
        data = head + _chunk(payload) + bytes(8) + (1).to_bytes(8)
        with pytest.raises(SnapshotDamaged, match="does not fit"):
            read(data + hashlib.sha256(data).digest())


def test_a_count_that_is_wrong_is_refused() -> None:
    data = next(snapshot_pieces(HEADER, [])) + bytes(8) + (1).to_bytes(8)
    with pytest.raises(SnapshotDamaged, match="0 records, but its trailer says 1"):
        read(data + hashlib.sha256(data).digest())


def test_a_trailer_that_is_nearly_right_is_refused() -> None:
    data = next(snapshot_pieces(HEADER, [])) + bytes(7) + b"\x01" + bytes(8)
    with pytest.raises(SnapshotDamaged, match="trailer"):
        read(data + hashlib.sha256(data).digest())


def test_a_length_is_checked_before_it_is_used() -> None:
    head = next(snapshot_pieces(HEADER, []))
    for length in (2**32 - 1, 1 << 20):
        with pytest.raises(SnapshotDamaged) as caught:
            read(head + length.to_bytes(4) + bytes(100))
        assert caught.value.offset >= len(head)


def test_a_newer_version_is_not_called_damaged() -> None:
    fields = bytearray(_HEADER.pack(MAGIC, 3, *HEADER))
    with pytest.raises(SnapshotVersionUnknown, match="version 3"):
        read(bytes(fields) + crc32(fields).to_bytes(4))


def verified_while_written(path, data, piece_bytes):
    with open(path, "wb", buffering=0) as file, open(path, "rb") as written_file:
        verifier = SnapshotVerifier(written_file)
        for start in range(0, len(data), piece_bytes):
            file.write(data[start : start + piece_bytes])
            verifier.advance(file.tell())
        return verifier.finish(len(data))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("piece_bytes", [1, 7, 1000])
def test_a_growing_file_gets_every_check(tmp_path, piece_bytes):
    data = in_chunks(SMALL[:1], SMALL[1:3], SMALL[3:])
    assert verified_while_written(tmp_path / "part", data, piece_bytes) == read(data)[0].summary
    flipped = [data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :] for at in range(len(data))]
    cut = [data[:length] for length in range(len(data))]
    for wrong in (*flipped, *cut, data + b"\0", in_chunks(SMALL[1:], SMALL[:1])):
        with pytest.raises(SnapshotDamaged):
            verified_while_written(tmp_path / "part", wrong, piece_bytes)


def test_a_chunk_is_verified_as_soon_as_it_has_arrived(tmp_path):
    size = (tmp_path / "part").write_bytes(in_chunks(SMALL[::-1])[:-48])  # without the trailer
    with open(tmp_path / "part", "rb") as file, pytest.raises(SnapshotDamaged, match="not in order"):
        SnapshotVerifier(file).advance(size)
