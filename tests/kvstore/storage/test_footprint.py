"""The size of a state in format 5 is known before it is written."""

from contextlib import closing
from random import Random

import pytest

from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.storage import leveldb
from tests.support.kvstore.helpers import fill


def noise(number, size_bytes):
    return Random(number).randbytes(size_bytes)


def zeros(number, size_bytes):
    return bytes(size_bytes)


@pytest.mark.parametrize("small", [noise, zeros])
@pytest.mark.parametrize("large", [noise, zeros])
async def test_the_estimate_is_close_however_the_values_compress(store, tmp_path, small, large):
    fill(store, *(PutRequest(key=b"l%d" % (i % 15), value=large(i, 10_000)) for i in range(20)))
    fill(store, *(PutRequest(key=b"s%d" % i, value=small(i, 800)) for i in range(200)))
    store.flush()
    estimate = (await store.estimate_newest_format()).upgraded_bytes
    (tmp_path / "rewritten").mkdir()
    with closing(leveldb.open_level_db(str(tmp_path / "rewritten"), create=True)) as db:
        leveldb.bulk_load(db, list(store._db.iterator()), FORMAT_WITH_VALUE_FILES)
        leveldb.sync_level_db(db)
        assert 0.98 < estimate / (db.table_bytes() + db.files.size_bytes) < 1.15
