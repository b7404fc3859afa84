"""What the benchmark fills a store with is what the coordinator would have written."""

from bench.aged_store import Age, aged_records, finished_id, remembered_id
from coordinator.storage import keys
from coordinator.storage.kv import Write
from coordinator.storage.queries import Query
from coordinator.testing.cluster import UNIX_MS
from coordinator.transaction import Status
from tests.support.coordinator.world import World, saga, virtually


@virtually
async def test_the_coordinator_reads_it_and_writes_as_many_keys() -> None:
    async with World() as world:
        world.disk.write(Write(puts=dict(aged_records(Age(finished=3, remembered=200), UNIX_MS))))
        found = (await world.client.find(Query())).transactions
        assert [each.gid for each in found] == [*map(finished_id, (2, 1, 0))]
        assert len(await world.client.timeline(finished_id(0))) == 2
        assert (await world.client.get(remembered_id(199))).status is Status.SUCCEED

        def count(gid: str) -> int:
            return sum(keys.gid_of(key) == gid or keys.gid_in(key) == gid for key in world.disk.items)

        filled = count(finished_id(2))
        await world.client.submit(saga("real"))
        await world.finished("real")
        assert count("real") == filled
