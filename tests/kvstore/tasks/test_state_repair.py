"""Real nodes in one process repair their states from each other, and rebuild one only where that helps."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from kvstore.commands import CommandKind
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest
from kvstore.server import ApiContext
from kvstore.snapshots import queries
from kvstore.state import ValueUnavailable
from kvstore.storage.errors import StateCorrupt
from kvstore.store import Store, open_provisionally
from kvstore.tasks import state_repair
from kvstore.tasks.state_repair import StateRepair
from raft import InitialMember, MemoryNetwork, Node, NodeConfig, QueryFailed
from tests.support.kvstore.helpers import ask, compact_request, everything, until
from tests.support.kvstore.replicas import LocalCall, command_of
from tests.support.kvstore.value_files import damage, with_value_files

VALUES = {b"k%d" % number: Random(number).randbytes(3000) for number in range(1, 4)}
NEEDS_K1 = PutRequest(key=b"k1", ignore_value=True)


class Cluster:
    def __init__(self, path: Path, size: int) -> None:
        self.path, self.ids = path, range(1, size + 1)
        self.network = MemoryNetwork()
        self.nodes, self.stores, self.repairs = {}, {}, {}

    async def start(self, member, has_space=lambda: True):
        config = NodeConfig(
            data_dir=str(self.path / f"n{member}"),
            node_id=member,
            cluster_id=7,
            members={each: InitialMember(f"n{each}", (f"http://n{each}:1",)) for each in self.ids},
            tick_interval_s=0.01,
            election_timeout_ticks=30,
            stop_drain_s=0.1,
            snapshot_retry_s=0.05,
        )
        store = open_provisionally(str(self.path / f"state{member}"))
        self.stores[member], store.has_space = store, has_space
        if not store.applied_index:
            with_value_files(store)
        node = self.nodes[member] = await Node.start(config, store, transport=self.network.transport(member))
        self.repairs[member] = asyncio.create_task(StateRepair(store, node).run())
        store.start()

    async def stop(self, member):
        self.repairs.pop(member).cancel()
        await self.nodes.pop(member).stop()

    async def write(self, member, request):
        return await self.nodes[member].propose(command_of(request), timeout_s=60)

    async def settle(self):
        for member, node in self.nodes.items():
            await node.read_barrier(timeout_s=60)
            self.stores[member].finish_write()

    async def forget_log(self):
        for node in self.nodes.values():
            await node.compact_log(timeout_s=60)
            assert node.status().first_index > 1

    def damage(self, member, key=b"k1"):
        damage(self.stores[member]._path, VALUES[key])

    async def until_failed(self, member, times):
        """Wait until so many more attempts to repair have failed."""
        listed, failures = self.stores[member].damage, []
        postpone = listed.postpone
        listed.postpone = lambda value: failures.append(postpone(value))
        await until(lambda: len(failures) >= times)


@pytest.fixture
async def cluster(request, tmp_path, monkeypatch):
    monkeypatch.setattr(state_repair, "RETRY_S", 0.001)
    monkeypatch.setattr(state_repair, "REBUILD_AFTER_S", 0.0)
    monkeypatch.setattr("kvstore.state.REPAIR_WAIT_S", 60.0)
    cluster = Cluster(tmp_path, getattr(request, "param", 3))
    for member in cluster.ids:
        await cluster.start(member)
    for key, value in VALUES.items():
        await cluster.write(1, PutRequest(key=key, value=value))
    await cluster.settle()
    yield cluster
    for member in list(cluster.nodes):
        await cluster.stop(member)


async def content(store):
    return {each.key: each.value for each in (await ask(store, everything())).kvs}


async def test_three_members_with_different_damage_repair_each_other(cluster):
    for member in cluster.ids:
        cluster.damage(member, b"k%d" % member)
    assert await asyncio.gather(*map(content, cluster.stores.values())) == [VALUES] * 3
    assert [store.damage.repaired for store in cluster.stores.values()] == [1, 1, 1]


async def test_a_write_is_applied_everywhere_although_only_one_member_has_its_value(cluster):
    cluster.damage(1)
    cluster.damage(2)
    await cluster.write(1, NEEDS_K1)
    await cluster.settle()
    assert [await content(store) for store in cluster.stores.values()] == [VALUES] * 3


async def test_a_wrong_copy_is_not_accepted(cluster):
    for member in (2, 3):
        store = cluster.stores[member]
        store.answer_query = lambda query, store=store: Store.answer_query(store, query)[:-1] + b"?"
    cluster.damage(1)
    with pytest.raises(ValueUnavailable):
        await content(cluster.stores[1])
    del cluster.stores[3].answer_query
    await until(lambda: cluster.stores[1].damage.repaired)
    assert await content(cluster.stores[1]) == VALUES


@pytest.mark.slow
async def test_a_member_that_has_missed_the_last_copy_rebuilds_its_state(cluster):
    await cluster.forget_log()
    await cluster.stop(3)
    cluster.damage(3)
    await cluster.write(1, NEEDS_K1)
    await cluster.write(1, compact_request(cluster.stores[1].revision))
    await cluster.settle()
    await until(lambda: cluster.stores[1].is_swept and cluster.stores[2].is_swept)
    await cluster.start(3)
    await until(lambda: isinstance(cluster.stores[3]._failure, StateCorrupt))
    await cluster.stop(3)
    await cluster.start(3)
    await cluster.settle()
    assert await content(cluster.stores[3]) == VALUES


@pytest.mark.slow
async def test_nobody_discards_a_state_if_all_copies_of_a_value_are_damaged(cluster):
    await cluster.forget_log()
    for member in cluster.ids:
        cluster.damage(member)
    write = asyncio.create_task(cluster.write(1, NEEDS_K1))
    await until(lambda: all(store.damage.awaited for store in cluster.stores.values()))
    await asyncio.gather(*(cluster.until_failed(member, 3) for member in cluster.ids))
    assert [store._failure for store in cluster.stores.values()] == [None] * 3
    assert "applies no writes" in next(cluster.stores[1].damage.status_lines())
    write.cancel()


@pytest.mark.parametrize("cluster", [1], indirect=True)
async def test_a_single_member_refuses_what_would_wait_and_is_cured_by_an_overwrite(cluster):
    store = cluster.stores[1]
    await cluster.forget_log()
    cluster.damage(1)
    with pytest.raises(ValueUnavailable):
        await ask(store, RangeRequest(key=b"k1"))
    with pytest.raises(ValueUnavailable):
        data = NEEDS_K1.SerializeToString()
        await ApiContext(store, cluster.nodes[1]).propose(CommandKind.PUT, LocalCall(), NEEDS_K1, data=data)
    await cluster.write(1, PutRequest(key=b"k1", value=b"new"))
    await cluster.write(1, compact_request(store.revision))
    await until(lambda: not store.damage.values)
    assert await content(store) == VALUES | {b"k1": b"new"}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("cluster", [1], indirect=True)
@pytest.mark.parametrize("is_read", [False, True])
async def test_a_single_member_with_its_whole_log_rebuilds_what_a_request_needs(cluster, is_read):
    cluster.damage(1)
    request = asyncio.create_task(content(cluster.stores[1]) if is_read else cluster.write(1, NEEDS_K1))
    await until(lambda: cluster.stores[1]._failure)
    await cluster.stop(1)
    await asyncio.gather(request, return_exceptions=True)
    await cluster.start(1)
    await cluster.settle()
    assert await content(cluster.stores[1]) == VALUES


def deny_being_intact(store):
    """Return the list of the queries that the member gets from now on."""
    asked = []
    store.answer_query = lambda query: asked.append(query) or queries.NO
    return asked


async def test_a_corrupt_table_is_given_up_only_once_a_majority_is_intact(cluster):
    asked = deny_being_intact(cluster.stores[2])
    cluster.stores[3].damage.add_table(Exception("block checksum mismatch"))
    await until(lambda: len(asked) >= 3)
    assert cluster.stores[3]._failure is None
    del cluster.stores[2].answer_query
    await until(lambda: isinstance(cluster.stores[3]._failure, StateCorrupt))


@pytest.mark.slow
async def test_a_damaged_state_makes_way_for_a_snapshot_once_a_majority_is_intact(cluster, caplog):
    await cluster.forget_log()
    cluster.stores[3].mark_corrupt("a table is corrupt")
    await cluster.stop(3)
    asked, set_aside = deny_being_intact(cluster.stores[2]), cluster.path / "state3" / "slot-000001"
    await cluster.start(3, has_space=lambda: not set_aside.exists())
    await until(lambda: len(asked) >= 3)
    assert set_aside.exists() and f"alongside the damaged one in {set_aside}" in caplog.text
    del cluster.stores[2].answer_query
    await cluster.settle()
    assert await content(cluster.stores[3]) == VALUES


async def test_only_members_get_replies(cluster):
    assert await cluster.nodes[1].query_member(2, [queries.intact_query(1), b"?"]) == [
        queries.YES,
        queries.NO,
    ]
    cluster.nodes[2]._driver.snapshots.receiver._others = lambda: [3]
    with pytest.raises(QueryFailed, match="only members"):
        await cluster.nodes[1].query_member(2, [queries.intact_query(1)])
