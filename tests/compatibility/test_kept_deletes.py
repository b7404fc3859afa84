"""Release 0.6.0 ignores the deletes that this one keeps for watches."""

from __future__ import annotations

import sys
from contextlib import closing

import pytest

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.store import Store
from tests.support.cluster.cluster import run
from tests.support.kvstore.helpers import compact_request, fill, sweep_all
from tests.support.kvstore.value_files import with_value_files
from tests.support.releases import since

SNAPSHOT_AND_HASH = """
import asyncio, sys
sys.path[0] = sys.argv[1]
from kvstore.store import Store
assert sys.modules["kvstore"].__file__.startswith(sys.argv[1])
store, other = Store(sys.argv[2]), Store(sys.argv[3])
sink, source = other.begin_restore(), store.open_snapshot()
for chunk in source.chunks(None):
    if chunk.data:
        sink.write(chunk.data)
source.close()
sink.finish()
sink.commit()
other.restore(sink, store.applied_index)
print(asyncio.run(other.hash_all()))
store.close()
other.close()
"""


@pytest.mark.slow
async def test_the_release_opens_transfers_and_hashes_such_a_state(tmp_path):
    release, state, copy = (tmp_path / name for name in ("release", "state", "copy"))
    since("0.6.0")[0].unpack(release)
    with closing(with_value_files(Store(str(state)))) as store:
        fill(store, PutRequest(key=b"a"), PutRequest(key=b"b"), DeleteRangeRequest(key=b"a"))
        fill(store, compact_request(store.revision))
        sweep_all(store)
        expected = await store.hash_all()
    status, out, err = await run(sys.executable, "-c", SNAPSHOT_AND_HASH, *map(str, (release, state, copy)))
    assert (status, out) == (0, f"{expected}\n"), err
    with closing(Store(str(copy))) as store:
        assert store.events_begin == store.revision
