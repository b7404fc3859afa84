"""The compiled encoder gives the same bytes as the plain one, in few reads, and never a damaged value."""

import os
import zlib
from contextlib import closing
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.mvcc.keys import EVENT, LATEST, META, pack_event_head, pack_header
from kvstore.mvcc.stubs import POINTER, make_stub, pointer_of
from kvstore.snapshots.records import pack_records, unpack_records
from kvstore.snapshots.source import gather_records
from kvstore.storage import value_files
from kvstore.storage.value_files import ValueFiles

pytest.importorskip("kvstore.accelerated._gather")

HEADER = pack_header(2, 2, 1, 0)
WHOLE = [(LATEST + bytes([number]), HEADER.ljust(5000, bytes([number]))) for number in range(8)]


@pytest.fixture
def files(tmp_path):
    with closing(ValueFiles(str(tmp_path))) as files:
        yield files


@pytest.fixture
def stubs(files):
    """The stubs of WHOLE. Its last two values are in a second file."""
    pointers = files.append([value for _, value in WHOLE[:6]])
    files.seal()
    pointers += files.append([value for _, value in WHOLE[6:]])
    return [(name, make_stub(HEADER, pointer)) for (name, _), pointer in zip(WHOLE, pointers, strict=True)]


@given(st.lists(st.tuples(st.sampled_from([LATEST, EVENT, META]), st.binary(), st.binary(), st.booleans())))
def test_any_mix_of_stubs_and_whole_records(cases):
    scanned, whole = [], []
    with TemporaryDirectory() as directory, closing(ValueFiles(directory)) as files:
        for family, key, value, is_in_file in cases:
            head = {LATEST: HEADER, EVENT: pack_event_head(2, len(key)) + key + HEADER, META: b""}[family]
            whole.append((family + key, head + value))
            if is_in_file and head:
                scanned.append((family + key, make_stub(head, *files.append([HEADER + value]))))
            else:
                scanned.append(whole[-1])
        assert gather_records(scanned, files) == pack_records(whole)
    assert unpack_records(pack_records(whole)) == whole


@pytest.mark.parametrize(
    ("wanted", "reads"), [(range(8), 2), ([2, 0, 1, 1], 1), ([0, 2, 3], 2), ([0, 7, 2], 3), ([7, 0, 6, 1], 2)]
)
def test_adjacent_values_take_one_read(files, stubs, wanted, reads, monkeypatch):
    monkeypatch.setattr(value_files, "READ_FILES_MAX", 1)
    files._reader = Mock(wraps=files._reader)
    assert gather_records([stubs[each] for each in wanted], files) == pack_records(
        WHOLE[each] for each in wanted
    )
    assert files._reader.call_count == reads


@pytest.mark.parametrize(("gap_bytes", "reads"), [(100, 1), (4096, 1), (4097, 2)])
def test_a_read_spans_a_small_gap(files, gap_bytes, reads):
    first, _, second = files.append([WHOLE[0][1], bytes(gap_bytes), WHOLE[1][1]])
    stubs = [(WHOLE[0][0], make_stub(HEADER, first)), (WHOLE[1][0], make_stub(HEADER, second))]
    files._reader = Mock(wraps=files._reader)
    assert gather_records(stubs, files) == pack_records(WHOLE[:2])
    assert files._reader.call_count == reads


def test_more_values_than_one_read_can_take(files):
    values = [HEADER + b"%d" % number for number in range(2000)]
    stubs = [(LATEST, make_stub(HEADER, pointer)) for pointer in files.append(values)]
    assert gather_records(stubs, files) == pack_records((LATEST, value) for value in values)
    chosen = Random(1).choices(range(2000), k=3000)  # in any order, with gaps and duplicates
    assert gather_records([stubs[i] for i in chosen], files) == pack_records(
        (LATEST, values[i]) for i in chosen
    )


def test_a_changed_truncated_or_missing_value_is_not_sent(files, stubs, tmp_path):
    with open(tmp_path / "000001.values", "r+b") as file:
        os.pwrite(file.fileno(), b"?", 7000)
        file.truncate(29_999)
    (tmp_path / "000002.values").unlink()
    assert [number for number, stub in enumerate(stubs) if gather_records([stub], files) is None] == [
        1,
        5,
        6,
        7,
    ]
    assert gather_records(stubs[:3], files) is None


@pytest.mark.parametrize(
    "pointer",
    [
        b"",
        POINTER.pack(1, 0, 0, 0),
        POINTER.pack(1, 2**64 - 1, 5000, 0),
        POINTER.pack(1, 0, 5000, 0),
        POINTER.pack(1, 0, 6000, 0),
        POINTER.pack(1, 10, 5000, 0),
    ],
)
def test_an_invalid_stub_is_not_sent(files, stubs, pointer):
    assert gather_records([stubs[0], (LATEST, make_stub(HEADER, pointer))], files) is None


def test_checksums_are_those_of_zlib(stubs):
    assert [pointer_of(stub)[3] for _, stub in stubs] == [zlib.crc32(value) for _, value in WHOLE]
