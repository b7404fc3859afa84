"""After a flipped bit in the state of a member without peers, the remaining data is not discarded."""

from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store import Store, open_or_rebuild
from raft import Node, NodeConfig, StorageError
from raft.storage.directory import InitialMember
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import command_of
from tests.support.ports import free_ports

KEYS = 300
MARK = b"the-value-of-"


def config_for(data_dir: Path) -> NodeConfig:
    members = {1: InitialMember("a", (f"http://127.0.0.1:{free_ports(1)[0]}",))}
    return NodeConfig(
        data_dir=str(data_dir),
        node_id=1,
        cluster_id=7,
        members=members,
        log_segment_bytes=32 * 1024,
        log_bytes_max=64 * 1024,
    )


def lying(state: Path) -> int:
    """Return how many values can still be found in the files."""
    return max((p.read_bytes().count(MARK) for p in state.rglob("*") if p.is_file()), default=0)


@pytest.mark.slow
async def test_a_state_that_nobody_can_rebuild_is_not_removed(tmp_path: Path) -> None:
    config = config_for(tmp_path / "data")
    state = tmp_path / "data" / "state"
    node = await Node.start(config, Store(str(state), flush_bytes=16 * 1024))
    for i in range(KEYS):
        put = PutRequest(key=b"k%03d" % i, value=MARK + b"%03d" % i + bytes(1000))
        await node.propose(command_of(put), timeout_s=20)
    await node.stop()
    assert node.status().first_index > 1, "the log was to lose its beginning"

    table = max(state.rglob("*.ldb"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 1
    table.write_bytes(bytes(content))
    before = lying(state)
    assert before > 0

    # The next start notices it (here at once, by the marker that a read leaves), as `serve` does.
    (table.parent / "CORRUPT").write_bytes(b"a read met it\n")
    store = open_or_rebuild(str(state))
    with pytest.raises(StorageError, match="in a cluster of one, restore from a backup"):
        await Node.start(config, store)
    assert lying(tmp_path / "data") >= before, "every acknowledged write is gone, for one bit"


def test_what_was_set_aside_goes_when_the_state_is_whole_again(tmp_path: Path) -> None:
    path = tmp_path / "state"
    Store(str(path)).close()
    [slot] = path.glob("slot-*")
    (slot / "CORRUPT").write_bytes(b"a read met it\n")
    store = open_or_rebuild(str(path))
    fill(store, PutRequest(key=b"k"))
    assert slot.is_dir() and store.has_retained_states()
    store.remove_damaged()
    assert not slot.exists() and not store.has_retained_states()
    store.close()
    Store(str(path)).close()


def test_a_wipe_keeps_what_was_set_aside(tmp_path: Path) -> None:
    Store(str(tmp_path)).close()
    [slot] = tmp_path.glob("slot-*")
    (slot / "CORRUPT").write_bytes(b"a read met it\n")
    store = open_or_rebuild(str(tmp_path))
    fill(store, PutRequest(key=b"k"))
    store.close()
    Store.wipe(str(tmp_path))
    assert list(tmp_path.iterdir()) == [slot]
    store = Store(str(tmp_path))
    assert store.applied_index == 0 and store.has_retained_states()
    store.close()
