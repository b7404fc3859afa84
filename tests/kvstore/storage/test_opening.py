"""A start removes no data, whatever it finds. tests/server/damaged_files tries every file of real members."""

import os
import resource
import struct
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.storage.errors import StateFailed
from kvstore.storage.verification import check_manifest
from kvstore.store import Store, open_or_rebuild, open_provisionally
from tests.kvstore.transfer import committed, records, taken, written
from tests.support.file_troubles import permissions_enforced
from tests.support.kvstore.files import copy_state, flip, tables
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.value_files import with_value_files


@pytest.fixture
def state(tmp_path) -> Path:
    with closing(Store(str(tmp_path / "state"))) as store:
        fill(with_value_files(store), PutRequest(key=b"large", value=bytes(5000)))
        store.flush()
        fill(store, PutRequest(key=b"small"))
    return tmp_path / "state"


def files(state: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in state.rglob("*") if path.is_file()}


def assert_whole(state: Path) -> None:
    with closing(Store(str(state))) as store:
        assert {b"clarge", b"csmall"} <= records(store).keys()


@pytest.mark.parametrize(
    "pattern", ["active", "slot-*", "CURRENT", "MANIFEST-*", "LOCK", "MENDED", "*.ldb", "*.values"]
)
def test_a_lack_of_permission_changes_nothing(state, pattern):
    before, path = files(state), next(state.rglob(pattern))
    path.chmod(0)
    with permissions_enforced(), pytest.raises(StateFailed, match=rf"Permission denied \({path}\)"):
        open_provisionally(str(state))
    path.chmod(0o700)
    assert files(state) == before


def test_a_lack_of_descriptors_is_not_damage(state):
    limits, opened = resource.getrlimit(resource.RLIMIT_NOFILE), []
    os.close(first_free := os.open(os.devnull, os.O_RDONLY))
    for limit in range(first_free, limits[0]):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
        try:
            with suppress(StateFailed):
                opened.append(open_provisionally(str(state)))
                break
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert sorted(os.listdir(state)) == ["active", "slot-000001"]
    with closing(opened[0]) as store:
        assert limit > first_free and not store.lost_reason
    assert_whole(state)


@pytest.mark.slow
def test_no_wrong_bit_in_the_manifest_costs_a_table(state):
    """LevelDB itself takes a wrong length for a torn write, and deletes the tables of all later records."""
    [manifest] = state.rglob("MANIFEST-*")
    for offset in range(manifest.stat().st_size):
        flip(str(manifest), offset)
        with closing(open_provisionally(str(state))) as store:
            assert str(manifest) in store.lost_reason
        flip(str(manifest), offset)
    assert_whole(state)


@pytest.mark.parametrize("pattern", ["MANIFEST-*", "*.ldb"])
def test_a_truncated_file_is_named_and_can_be_put_back(state, pattern):
    path = next(state.rglob(pattern))
    intact = path.read_bytes()
    for size in (0, 60, len(intact) - 1):
        path.write_bytes(intact[:size])
        with closing(open_provisionally(str(state))) as store:
            assert str(path) in store.lost_reason
            store.remove_damaged()
    path.write_bytes(intact)
    assert_whole(state)


def test_no_zeroed_tail_of_the_manifest_costs_a_table(state):
    [manifest] = state.rglob("MANIFEST-*")
    intact, offset = manifest.read_bytes(), 0
    while offset < len(intact):
        manifest.write_bytes(intact[:offset] + bytes(70))
        with closing(open_provisionally(str(state))) as store:
            assert str(manifest) in store.lost_reason
        offset += 7 + struct.unpack_from("<4xH", intact, offset)[0]
    manifest.write_bytes(intact)
    assert_whole(state)


ZERO, FULL, FIRST, MIDDLE, LAST = range(5)
BLOCK = 32 * 1024


@pytest.mark.parametrize(
    ("fragments", "is_incomplete"),
    [
        ([(FULL, BLOCK)], False),
        ([(FIRST, BLOCK), (LAST, 20)], False),
        ([(FIRST, BLOCK), (LAST, BLOCK)], False),
        ([(FULL, 20), (FIRST, BLOCK - 20)], True),
        ([(FIRST, BLOCK), (MIDDLE, BLOCK)], True),
        ([(FULL, 20), (ZERO, 7), (FULL, 20)], True),
    ],
)
def test_a_manifest_must_end_with_the_last_fragment_of_a_record(state, fragments, is_incomplete):
    [manifest] = state.rglob("MANIFEST-*")
    manifest.write_bytes(
        b"".join(struct.pack("<4xHB", size - 7, kind).ljust(size) for kind, size in fragments)
    )
    assert check_manifest(str(manifest.parent)) == (manifest, is_incomplete)


def test_a_torn_manifest_is_accepted_once_the_log_continues_the_state(state):
    [manifest] = state.rglob("MANIFEST-*")
    manifest.write_bytes(manifest.read_bytes() + manifest.read_bytes()[:20])
    with closing(Store(str(state))) as store:
        fill(store, PutRequest(key=b"later"))
        store.remove_damaged()
    assert sorted(os.listdir(state)) == ["active", "slot-000002"]
    assert_whole(state)


def test_open_or_rebuild_leaves_a_state_that_opens_and_keeps_the_old_one(state):
    (state / "active").write_bytes(b"?")
    open_or_rebuild(str(state)).close()
    Store(str(state)).close()
    (state / "active").write_bytes(b"slot-000001\n")
    assert_whole(state)


@pytest.mark.parametrize("is_verifiable", [True, False])
def test_a_marked_state_opens_again_only_if_its_fault_is_provably_gone(state, is_verifiable):
    with closing(Store(str(state))) as store:
        store.mark_corrupt("Corruption: block checksum mismatch" if is_verifiable else "its hash differs")
    table = tables(str(state))[0]
    flip(table, 10)
    with closing(open_provisionally(str(state))) as store:
        assert store.lost_reason.endswith(f" in {table}" if is_verifiable else "its hash differs")
    flip(table, 10)
    with closing(open_provisionally(str(state))) as store:
        assert bool(store.applied_index) == is_verifiable


def test_no_new_file_takes_the_name_of_a_missing_value_file(state, tmp_path):
    [path] = state.rglob("*.values")
    path.rename(tmp_path / "away")
    with closing(Store(str(state))) as store:
        fill(store, PutRequest(key=b"later", value=b"x" * 5000))
    (tmp_path / "away").rename(path)
    assert_whole(state)


def test_a_state_without_its_pointer_outlasts_failed_transfers_but_not_a_complete_one(state, tmp_path):
    (state / "active").unlink()
    before = files(state)
    with closing(Store(str(tmp_path / "sender"))) as sender:
        fill(sender, PutRequest(key=b"new"))
        with closing(open_provisionally(str(state))) as store:
            written(store, taken(sender))
            written(store, taken(sender))
            crashed = copy_state(str(state), str(tmp_path / "crashed"))
        assert files(state) == before
        open_provisionally(crashed).close()
        assert os.listdir(crashed) == ["slot-000001"]
        with closing(open_provisionally(str(state))) as store:
            store.restore(committed(store, taken(sender)), 1)
    with closing(Store(str(state))) as store:
        assert store.applied_index == 1 and sorted(os.listdir(state)) == ["active", "slot-000003"]
