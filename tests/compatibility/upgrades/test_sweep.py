"""The previous release and this one continue each other's sweeps, from a directory and from a snapshot."""

import json
import sys
from random import Random

import pytest

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from tests.support import ROOT
from tests.support.cluster.cluster import run
from tests.support.kvstore import files
from tests.support.kvstore.helpers import compact_request
from tests.support.kvstore.replicas import command_of
from tests.support.releases import PREVIOUS

PRELUDE = """
import asyncio, json, pathlib, runpy, sys
sys.path[0] = sys.argv[1]
from kvstore.store import Store
from raft import Command
assert sys.modules["kvstore"].__file__.startswith(sys.argv[1])
directory = pathlib.Path(sys.argv[2])

async def answers(store):
    events, _ = await store.events_after(store.compact_revision - 1, lambda _: True)
    return [*await store.hash_all(), *await store.hash_revisions(0), repr(events)]

def finish(store):
    while not store.is_swept or store._range_tombstones:
        store.sweep_slice()
    return [asyncio.run(answers(store)), sum(1 for _ in store._db.iterator())]
"""

BEGIN = """
copy_state = runpy.run_path(sys.argv[3])["copy_state"]
store = Store(str(directory / "state"))
state = store._overlay()
store.raise_format(state)
store._make_visible(state, 0, 0)
for index, command in enumerate(json.loads((directory / "commands").read_text()), 1):
    store.apply([Command(index, 1, bytes.fromhex(command))], index)
store.flush()
expected, scans, stops = asyncio.run(answers(store)), 0, 0
while not store.is_swept:
    done = store.sweep_slice()
    scans += getattr(done, "begins_scan", 0)
    if done.events and not store.is_swept:
        stops += 1
        store.flush()
        copy_state(str(directory / "state"), str(directory / f"state-{stops}"))
        source = store.open_snapshot()
        chunks = [chunk.data.hex() for chunk in source.chunks(None) if chunk.data]
        source.close()
        (directory / f"snapshot-{stops}").write_text(json.dumps([store.applied_index, chunks]))
print(json.dumps({"scans": scans, "stops": stops, "answers": expected, "end": finish(store)}))
store.close()
"""

CONTINUE = """
results = []
for path in sorted(directory.glob("state-*")) + sorted(directory.glob("snapshot-*")):
    store = Store(str(path if path.is_dir() else directory / f"from-{path.name}"))
    if not path.is_dir():
        index, chunks = json.loads(path.read_text())
        sink = store.begin_restore()
        for chunk in chunks:
            sink.write(bytes.fromhex(chunk))
        sink.finish()
        sink.commit()
        store.restore(sink, index)
    assert not store.is_swept
    results.append({"answers": asyncio.run(answers(store)), "end": finish(store)})
    store.close()
print(json.dumps(results))
"""


def commands():
    """Return a history with overwrites, deletes and value files, compacted at a delete."""
    random = Random(1)
    requests = []
    for _ in range(300):
        first, *others = (b"%03d" % n for n in random.sample(range(60), 4))
        value = random.randbytes(random.choice([10, 10, 2000]))
        puts = [{"request_put": PutRequest(key=key, value=value)} for key in others]
        requests.append(TxnRequest(success=[*puts, {"request_delete_range": {"key": first}}]))
    requests += DeleteRangeRequest(key=b"000", range_end=b"020"), PutRequest(key=b"001")
    return [command_of(each).hex() for each in (*requests, compact_request(302))]


async def result(source, program, directory):
    arguments = map(str, (source, directory, files.__file__))
    status, out, err = await run(sys.executable, "-c", PRELUDE + program, *arguments)
    assert status == 0, err
    return json.loads(out)


@pytest.mark.slow
@pytest.mark.parametrize("is_downgrade", [True, False], ids=["downgrade", "upgrade"])
async def test_a_sweep_continues_from_each_slice(tmp_path, is_downgrade):
    release = tmp_path / "release"
    PREVIOUS.unpack(release)
    first, second = (ROOT, release) if is_downgrade else (release, ROOT)
    (tmp_path / "commands").write_text(json.dumps(commands()))
    begun = await result(first, BEGIN, tmp_path)
    assert begun["stops"] > 5 and (begun["scans"] or not is_downgrade)
    assert begun["end"][0] == begun["answers"]
    expected = {"answers": begun["answers"], "end": begun["end"]}
    assert await result(second, CONTINUE, tmp_path) == [expected] * 2 * begun["stops"]
