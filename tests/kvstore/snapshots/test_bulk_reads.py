"""Adjacent values take one read, each is verified, and only a few are in memory at a time."""

import errno
import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from kvstore.mvcc.keys import LATEST, META, pack_header
from kvstore.mvcc.stubs import make_stub
from kvstore.snapshots import bulk_reads
from kvstore.snapshots.bulk_reads import with_values
from kvstore.storage.value_files import ValueFiles

HEADER = pack_header(2, 2, 1, 0)
WHOLE = [(LATEST + bytes([number]), HEADER.ljust(5000, bytes([number]))) for number in range(8)]


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "pread", Mock(wraps=os.pread))
    with closing(ValueFiles(str(tmp_path))) as files:
        yield files


@pytest.fixture
def stubs(files):
    """The stubs of WHOLE. Its last two values are in a second file."""
    pointers = files.append([value for _, value in WHOLE[:6]])
    files.seal()
    pointers += files.append([value for _, value in WHOLE[6:]])
    return [(name, make_stub(HEADER, pointer)) for (name, _), pointer in zip(WHOLE, pointers, strict=True)]


@pytest.mark.parametrize(("wanted", "reads"), [(range(8), 2), ([2, 0, 1, 1], 1), ([0, 2, 3], 2), ([0, 7], 2)])
def test_adjacent_values_take_one_read(files, stubs, wanted, reads):
    assert list(with_values([stubs[each] for each in wanted], files)) == [WHOLE[each] for each in wanted]
    assert os.pread.call_count == reads


def test_other_records_and_yield_points_keep_their_places(files, stubs):
    others = [(META + b"x", b"\xff" * 100), None, WHOLE[1]]
    assert list(with_values([stubs[0], *others, stubs[2]], files)) == [WHOLE[0], *others, WHOLE[2]]


def test_the_read_ahead_is_limited(files, stubs, monkeypatch):
    monkeypatch.setattr(bulk_reads, "READ_AHEAD_BYTES", 9000)
    scan = iter(stubs)
    assert next(with_values(scan, files)) == WHOLE[0]
    assert next(scan) == stubs[2]


def test_only_damaged_values_keep_their_stubs(files, stubs, tmp_path):
    with open(tmp_path / "000001.values", "r+b") as file:
        os.pwrite(file.fileno(), b"?", 7000)
        file.truncate(29_999)
    assert list(with_values(stubs, files)) == [WHOLE[0], stubs[1], *WHOLE[2:5], stubs[5], *WHOLE[6:]]
    os.pread.side_effect = OSError(errno.EIO, "a bad sector")
    assert list(with_values(stubs, files)) == stubs
