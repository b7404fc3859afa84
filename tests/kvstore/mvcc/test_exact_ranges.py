"""While the index loads, as in a replay, the check of a lease's keys is right, and seldom scans LevelDB."""

from contextlib import closing
from random import Random
from unittest import mock

import pytest

from kvstore.auth.checked import Precondition, only_if, was_skipped
from kvstore.mvcc import exact_ranges, known_keys
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.store import Store
from raft import Command
from tests.support.kvstore.helpers import fill, needs_key_index
from tests.support.kvstore.replicas import command_of

pytestmark = needs_key_index

LEASES = range(1, 6)


def grant(lease_id):
    return LeaseCommand(grant={"id": lease_id, "ttl_s": 60})


def restarted(path, *requests):
    with closing(Store(str(path))) as store:
        fill(store, *map(grant, LEASES), *requests)
    store = Store(str(path))
    assert not store._database.known_keys.is_complete
    return closing(store)


def checked_put(store, key, lease_id):
    """Put as a user who may write the keys that begin with "b". Return whether that was applied."""
    precondition, index = Precondition(store.auth.revision, lease_id, b"b", b"c"), store.applied_index + 1
    command = only_if(precondition, command_of(PutRequest(key=key, lease=lease_id)))
    return not was_skipped(*store.apply([Command(index, 1, command)], index))


def test_puts_do_not_scan_the_deleted_keys_of_leases(tmp_path):
    with restarted(tmp_path, PutRequest(key=b"bz", lease=3)) as store:
        raw = mock.Mock(wraps=store._db.raw)
        with mock.patch.multiple(store._db, raw=raw, iterator=raw.iterator):
            for number in range(100):
                assert checked_put(store, b"b%d" % number, LEASES[number % len(LEASES)])
                fill(store, DeleteRangeRequest(key=b"b%d" % number))
        assert raw.iterator.call_count + raw.raw_iterator.call_count == 2


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("limit", [None, (exact_ranges, "ADDED_MAX"), (known_keys, "INDEX_BYTES_MAX")])
@pytest.mark.parametrize("seed", range(3))
def test_keys_from_before_and_after_the_start_count(tmp_path, monkeypatch, seed, limit):
    if limit:
        monkeypatch.setattr(*limit, 3)
    random, keys = Random(seed), [b"a", b"a\xff", b"b", b"b1", b"c", b"d"]
    model = {key: random.choice(LEASES) for key in keys}
    with restarted(tmp_path, *(PutRequest(key=key, lease=model[key]) for key in keys)) as store:
        for _ in range(60):
            for lease_id in random.sample(LEASES, 2):
                is_allowed = all(key.startswith(b"b") for key in model if model[key] == lease_id)
                assert checked_put(store, b"b2", lease_id) == is_allowed
            key, lease_id = random.choice(keys), random.choice(LEASES)
            if random.random() < 0.7:
                fill(store, PutRequest(key=key, lease=lease_id))
                model[key] = lease_id
            else:
                fill(store, LeaseCommand(revoke=lease_id), grant(lease_id))
                model = {key: each for key, each in model.items() if each != lease_id}
            assert set(filter(store.get_nowait, keys)) == set(model)
