"""What a member tells its peers while it is away, and what it puts right when it has returned."""

import asyncio
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.server import ApiContext
from kvstore.store import Store
from kvstore.tasks import publication
from kvstore.tasks.publication import publish_member
from quorumlog_server.files import set_aside
from quorumlog_server.member import rejoin
from raft import DescribeFailed, NotLeader, TransportOptions
from raft.bootstrap import EmptyMemberTransport, holding_address
from raft.transport.interface import JoinRequest
from tests.support.kvstore.replicas import LocalReplica
from tests.support.ports import free_port
from tests.support.raft.cluster import until


async def test_a_member_that_is_away_tells_a_joining_one_why() -> None:
    listen, options = [f"127.0.0.1:{free_port()}"], TransportOptions()
    peers = EmptyMemberTransport(options)
    for away in (
        holding_address(listen, options, "it is away", cluster_id=1, node_id=1, incarnation=1),
        peers.listening(listen, listen, cluster_id=1, node_id=1, on_dialled=list, text="it is away"),
    ):
        async with away:
            with pytest.raises(DescribeFailed, match="it is away"):
                await peers.join(listen[0], JoinRequest(1, "n2", ("http://n2:1",), 2))


async def test_a_member_replaces_the_urls_that_its_copy_has_published(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(publication, "URLS_POLL_S", 0.001)
    with closing(Store(str(tmp_path / "state"))) as store:
        context = ApiContext(store, LocalReplica(store))
        await publish_member(context, "n1", ["http://own:1"])
        own = store.published_members()
        await publish_member(context, "n1", ["http://copy:1"], coordinator_urls=["http://copy:2"])
        task = asyncio.create_task(publication.keep_urls_published(context, ("http://own:1",), ()))
        await until(lambda: store.published_members() == own, "the record is corrected")
        index = store.applied_index
        monkeypatch.setattr(store, "published_members", reads := Mock(return_value=own))
        await until(lambda: reads.call_count > 5, "it has looked again")
        assert store.applied_index == index
        task.cancel()


async def test_only_outdated_data_of_this_cluster_is_deleted_and_only_after_catching_up(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(rejoin, "RETRY_INTERVAL_S", 0.001)
    data_dir, barrier = str(tmp_path), AsyncMock()
    damaged, foreign, *_ = (set_aside.move(data_dir, successor) for successor in (None, 5, 6, 7))
    config = SimpleNamespace(data_dir=data_dir)
    node = SimpleNamespace(config=config, node_id=7, removed_members=(6,), read_barrier=barrier)
    task = asyncio.create_task(rejoin.delete_outdated(node))
    for node.is_learner, barrier.side_effect in ((True, None), (False, NotLeader())):
        barrier.reset_mock()
        await until(lambda: barrier.call_count > 1, "it tries again")
        assert len(set_aside.directories(data_dir)) == 4
    barrier.side_effect = None
    await task
    assert set_aside.directories(data_dir) == [damaged, foreign]
