"""A search by service reads only what it shows, and still finds what a node without that index has stored."""

from dataclasses import replace

import pytest

from coordinator.scope import Scope
from coordinator.storage import encoding, keys, schema, service_index
from coordinator.storage.index_cursors import UnfinishedIndex
from coordinator.storage.kv import Write
from coordinator.storage.queries import Query, find
from coordinator.transaction import Status
from tests.coordinator.storage.records import KV, NOW, one, stored
from tests.support.coordinator.world import World, saga, virtually
from tests.support.virtual_loop import run_virtually

SHOP = (4, 29, 30, 31, 700, 2998)


def store_with_index_since(since: int) -> KV:
    """The transactions before number 30 have no entries."""
    transactions = [
        replace(one(n, "saga", Status.SUCCEED), service="shop" if n in SHOP else "" if n == 9 else "busy")
        for n in range(3000)
    ]
    kv = stored(transactions)
    lacking = [keys.service_prefix(each.service) + keys.position(each) for each in transactions[:30]]
    registry = {"node": "n1", "epoch": 1, service_index.FIELD: since}
    kv.disk.write(Write(puts={keys.REGISTRY: encoding.encode(registry)}, deletes=lacking))
    return kv


def search(kv: KV, query: Query) -> set[int]:
    found = set()
    while True:
        page = run_virtually(find(kv, query, NOW + 10_000, None, UnfinishedIndex(kv)))
        found |= {int(each.gid[1:]) for each in page.transactions}
        if not page.next_cursor:
            return found
        query = replace(query, cursor=page.next_cursor)


@pytest.mark.slow
@pytest.mark.parametrize("newest_first", [True, False])
@pytest.mark.parametrize(
    "conditions", [{"service": "shop"}, {"scope": Scope("shop")}, {"service": "shop", "limit": 2}]
)
def test_only_older_transactions_are_scanned(conditions, newest_first):
    kv = store_with_index_since(NOW + 10)
    assert search(kv, Query(**conditions, newest_first=newest_first)) == {*SHOP}
    assert kv.read < 300


@pytest.mark.slow
def test_without_the_time_or_with_unowned_transactions_all_are_scanned():
    assert search(store_with_index_since(0), Query(service="shop")) == {*SHOP}
    scope = Scope("shop", reaches_unowned=True)
    assert search(store_with_index_since(NOW + 10), Query(scope=scope)) == {*SHOP, 9}


def test_an_entry_is_read_as_one_of_the_index_by_model():
    position = f"{keys.age(NOW)}/g"
    entry = keys.service_prefix("shop/eu 1") + position
    assert schema.kind_of(entry) is schema.kind_of(keys.model_prefix("saga") + position)
    assert entry.startswith(keys.MODEL)


@virtually
async def test_the_index_is_trusted_only_after_the_newest_transaction_of_a_stopped_release():
    """That release has left its executor in the registry, and its clock was ahead."""
    world, ahead = World(), keys.NEWEST_MS - 10
    left = {
        keys.REGISTRY: encoding.encode({"node": "old", "epoch": 1, "executors": [[1, "old"]]}),
        keys.heartbeat_key(1): encoding.encode({"participants": [], "release": 13}),
        f"{keys.model_prefix('saga')}{keys.age(ahead)}/ahead": b"",
    }
    world.disk.write(Write(puts=left))
    async with world:
        await world.client.submit(saga("first"))
        await world.finished("first")
        assert await service_index.complete_since(world.leader) == ahead + 1
