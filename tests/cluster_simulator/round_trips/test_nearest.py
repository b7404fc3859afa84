"""A client uses the member beside it whenever that serves, and connects to a far one without waste."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import RequestRefused, Unavailable, nearest
from kvstore.server.requests import context
from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated

RETURN_S = 16
"""A check is due, and takes its samples."""


async def beside_a_follower(cluster, **settings):
    """Return the near follower, the leader, and the far follower."""
    await cluster.found(**settings)
    near, far = cluster.followers[:2]
    cluster.place_clients_at(near)
    return near, cluster.leader, far


async def warm_up(cluster):
    """A member's first write takes longer, unless a read has shown it that authentication is off."""
    for voter in cluster.machines[:3]:
        async with client_of(cluster, [voter]) as client:
            await client.get("key")


def client_of(cluster, machines, **options):
    return cluster.client([each.endpoint for each in machines], **options)


def peer_routes(cluster, machine):
    routes = [(machine.address, other.address) for other in cluster.machines]
    return routes + [route[::-1] for route in routes]


def report_as_slow(machine, monkeypatch):
    monkeypatch.setattr(type(machine.node), "is_slow", property(lambda node: node is machine.node))


async def puts(cluster, client, seconds):
    """Put a key about once a second, and return the round trips of each put."""
    both = [
        await asyncio.gather(cluster.round_trips(client.put("key")), asyncio.sleep(1)) for _ in range(seconds)
    ]
    return [round_trips for round_trips, _ in both]


async def fail_over(client, machine):
    await client.put("key")
    await machine.stop()
    await client.put("key")


@simulated(DistantCluster)
async def test_the_only_put_of_a_client_as_in_a_command(cluster):
    near, leader, far = await beside_a_follower(cluster)
    await warm_up(cluster)
    for first in leader, far:
        async with client_of(cluster, [first, near]) as client:
            # TCP; HTTP/2 with the request for a session; the put; its replication.
            assert await cluster.round_trips(client.put("key")) == 4
        async with client_of(cluster, [first, near], nearest=True) as client:
            assert await cluster.round_trips(client.put("key")) == 1
            await asyncio.sleep(3)
            assert await cluster.round_trips(client.put("key")) == 1, "after an idle time too"
    far.process.pause()
    async with client_of(cluster, [far, near], nearest=True) as client:
        assert await cluster.round_trips(client.get("key")) == 1
    async with client_of(cluster, [far]) as client:
        with pytest.raises(Unavailable):
            await client.put("key")


@pytest.mark.slow
@pytest.mark.parametrize("has_users", [False, pytest.param(True, marks=pytest.mark.slow)])
@simulated(DistantCluster)
async def test_a_client_returns_after_a_restart_with_its_watch_and_its_lock(cluster, has_users):
    near, *_ = machines = await beside_a_follower(cluster, has_users=has_users)
    versions = []

    async def watch():
        async for event in client.watch("key", start_revision=1):
            versions.append(event.kv.version)

    async with client_of(cluster, machines) as client, client.lock("lock", ttl_s=6):
        watching = asyncio.create_task(watch())
        await fail_over(client, near)
        cluster.start(near, "existing")
        assert (await puts(cluster, client, RETURN_S))[1] == 2
        assert await puts(cluster, client, 3) == [1] * 3
    await watching
    assert versions == list(range(1, RETURN_S + 6))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "is cut off", "is slow", "is no nearer"])
@simulated(DistantCluster)
async def test_no_call_goes_to_or_waits_for_a_first_member_that(cluster, fault, monkeypatch):
    near, leader, far = machines = await beside_a_follower(cluster)
    async with client_of(cluster, machines) as client:
        await fail_over(client, near)
        cluster.start(near, "existing")
        await puts(cluster, client, 4)
        if fault == "hangs":
            near.process.pause()
        elif fault == "is cut off":
            cluster.world.network.cut(peer_routes(cluster, near))
        elif fault == "is slow":
            report_as_slow(near, monkeypatch)
        else:
            cluster.place_clients_at(far)
        assert set(await puts(cluster, client, RETURN_S)) == {2}
        assert (await client.put("key")).header.member_id == leader.node.node_id
        assert not client._calls._nearest.moves


@pytest.mark.slow
@simulated(DistantCluster)
async def test_a_client_returns_to_a_member_that_was_slow_and_has_kept_its_watch(cluster, monkeypatch):
    near, *_ = machines = await beside_a_follower(cluster)

    async def watch():
        return [event async for event in client.watch("key")]

    async with client_of(cluster, machines) as client:
        watching = asyncio.create_task(watch())
        with monkeypatch.context() as patch:
            report_as_slow(near, patch)
            assert (await puts(cluster, client, 3))[-1] == 2
        assert (await puts(cluster, client, RETURN_S))[-1] == 1
    assert await watching


@pytest.mark.slow
@simulated(DistantCluster)
async def test_a_member_that_fails_again_is_left_alone_for_longer(cluster):
    near, *_ = machines = await beside_a_follower(cluster)
    async with client_of(cluster, machines) as client:
        for expected in 1, 2:
            await fail_over(client, near)
            cluster.start(near, "existing")
            assert (await puts(cluster, client, RETURN_S))[-1] == expected
        assert (await puts(cluster, client, 20))[-1] == 1


@pytest.mark.slow
@simulated(DistantCluster)
async def test_a_serializable_read_does_not_step_back_behind_a_watch(cluster, monkeypatch):
    near, leader, _ = machines = await beside_a_follower(cluster)
    async with client_of(cluster, machines) as client, client_of(cluster, [leader]) as writer:
        await fail_over(client, near)
        cluster.start(near, "existing")
        await writer.put("watched", "old")
        async with aclosing(client.watch("watched", start_revision=1)) as events:
            await anext(events)
            await puts(cluster, client, RETURN_S)
            assert await cluster.round_trips(client.get("watched", serializable=True)) == 0
            cluster.world.network.cut(peer_routes(cluster, near))
            await writer.put("watched", "new")
            seen = (await anext(events)).revision
            # Like etcd, refuse a revision that the member has yet to apply.
            monkeypatch.setattr(context.ApiContext, "wait_for_revision", lambda *_: asyncio.sleep(0))
            with pytest.raises(RequestRefused, match="future revision"):
                await client.get("watched", revision=seen + 1, serializable=True)
            for revision in 0, seen:
                assert (await client.get("watched", revision=revision, serializable=True)).value == b"new"
        leader.process.pause()
        assert (await client.get("watched", serializable=True)).value == b"old", "as in any failover"
        assert await cluster.round_trips(client.get("watched", serializable=True)) == 0


@pytest.mark.slow
@simulated(DistantCluster)
async def test_only_the_option_overrides_the_order_and_never_for_a_learner(cluster):
    await cluster.found("abcc", voters=3)
    await warm_up(cluster)
    far, other, near, learner = cluster.machines
    cluster.place_clients_at(near)
    machines = learner, far, other, near
    async with client_of(cluster, machines) as ordered, client_of(cluster, machines, nearest=True) as free:
        assert await cluster.round_trips(free.put("key")) == 1
        for beside in near, other:
            cluster.place_clients_at(beside)
            await asyncio.gather(*(puts(cluster, each, RETURN_S) for each in (ordered, free)))
            assert (await ordered.put("key")).header.member_id == far.node.node_id
            assert (await free.put("key")).header.member_id == beside.node.node_id
        await asyncio.sleep(nearest.CHECK_INTERVAL_S)
        assert ordered._calls._nearest._task.done(), "an idle client has no task"
