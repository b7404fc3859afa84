"""Services that are registered, found and followed, with a real etcd."""

import asyncio
import json
from contextlib import aclosing

import pytest

from kvstore.client import Client, ServiceInstance, SyncClient, Unavailable
from kvstore.registry import parse_instances
from tests.cluster_simulator.scripted import on_virtual_time
from tests.support.endpoints import refusing_endpoint


@pytest.fixture
def name(key: str) -> str:
    return key.replace("/", "-").lower()


async def test_an_instance_is_found_while_it_is_registered(etcd, name):
    async with Client(etcd) as client:
        async with client.service_register(name, "10.0.0.7:80", {"zone": "ä"}) as registration:
            assert await client.service_resolve(name) == (registration.instance,)
            assert registration.instance in await client.service_list()
            kv = await client.get(f"services/{name}/10.0.0.7:80")
            assert json.loads(kv.value) == {"Op": 0, "Addr": "10.0.0.7:80", "Metadata": {"zone": "ä"}}
        assert await client.service_resolve(name) == ()


async def test_who_registers_an_address_last_has_it(etcd, name):
    """A service that starts again leaves no gap, and is never there twice."""
    async with Client(etcd) as client, aclosing(client.service_watch(name)) as states:
        assert await anext(states) == ()
        old = client.service_register(name, "10.0.0.7:80", {"version": "1"})
        await old.__aenter__()
        async with client.service_register(name, "10.0.0.7:80", {"version": "2"}) as new:
            await old.__aexit__(None, None, None)
            assert await client.service_resolve(name) == (new.instance,)
        seen = [await anext(states) for _ in range(3)]
    assert seen == [(old.instance,), (new.instance,), ()]


@on_virtual_time
async def test_an_instance_whose_lease_is_lost_is_registered_again(make_cluster):
    """With our own server, since only on virtual time can a short lease not expire by chance."""
    cluster = make_cluster(size=1)
    cluster.start()
    await cluster.wait_healthy()
    async with (
        Client(cluster.members[0].endpoint) as client,
        client.service_register("pay", "10.0.0.7:80", ttl_s=2) as registration,
        aclosing(client.service_watch("pay")) as states,
    ):
        assert await anext(states) == (registration.instance,)
        kv = await client.get(registration.instance.key)
        await client.lease_revoke(kv.lease)
        assert await anext(states) == ()
        assert await anext(states) == (registration.instance,)


async def test_an_outage_leaves_no_gap(etcd, name):
    """The instance is registered with a new lease before the lost one ends."""
    async with Client(etcd) as client:
        leases = []
        make_lease = client.lease
        client.lease = lambda ttl_s: leases.append(make_lease(ttl_s)) or leases[-1]
        async with client.service_register(name, "10.0.0.7:80") as registration:
            before = await client.get(registration.instance.key)
            changes = client.watch(registration.instance.key, start_revision=before.mod_revision + 1)
            leases[0]._expiry.reschedule(0)  # as if no server had answered
            change = await anext(changes)
            assert change.kind == "PUT" and change.kv.lease == leases[1].id != before.lease


async def test_a_watch_reads_again_when_history_is_gone(etcd, name):
    async with Client(etcd) as client, aclosing(client.service_watch(name)) as states:
        await anext(states)
        async with client.service_register(name, "10.0.0.7:80"):
            await client.compact((await client.put(name)).header.revision)
            assert len(await anext(states)) == 1


async def test_what_cannot_be_registered(etcd):
    async with Client(etcd) as client:
        for name, address in (("a/b", "h:1"), ("A", "h:1"), ("", "h:1"), ("a", "h"), ("a", "http://h:1")):
            with pytest.raises(ValueError, match=r"use only lower-case|not HOST:PORT"):
                client.service_register(name, address)
        with pytest.raises(TypeError, match="label names and values"):
            client.service_register("a", "h:1", {"weight": 3})
    with refusing_endpoint() as endpoint:
        async with Client(endpoint) as client:
            with pytest.raises(Unavailable):
                async with client.service_register("a", "h:1"):
                    pass


def test_without_an_event_loop(etcd, name):
    with SyncClient(etcd) as client:
        with client.service_register(name, "[::1]:80") as registration:
            assert client.service_resolve(name) == (registration.instance,)
        assert client.service_resolve(name) == ()


def test_what_others_have_stored_is_read_with_care():
    items = [
        (b"services/pay/e2", b'{"Op":0,"Addr":"10.0.0.2:80","Metadata":null}'),  # as Go writes it
        (b"services/pay/e1", b'{"Addr":"10.0.0.1:80","Metadata":{"zone":"a","weight":3}}'),
        (b"services/pay/e3", b'{"Addr":"10.0.0.2:80"}'),
        (b"services/pay/e4", b'{"Addr":"10.0.0.1:80/../?a="}'),
        (b"services/pay/e5", b"10.0.0.5:80"),
        (b"services/pay/e6", b'["Addr"]'),
        (b"services/pay/e7", b"[" * 100_000),
        (b"services/\xff/e8", b'{"Addr":"10.0.0.8:80"}'),
    ]
    assert parse_instances(items) == (
        ServiceInstance("pay", "10.0.0.1:80", {"zone": "a"}),
        ServiceInstance("pay", "10.0.0.2:80"),
    )


async def test_cancelling_a_registration_ends_it(etcd, name):
    async def serve(client):
        async with client.service_register(name, "10.0.0.7:80"):
            begun.set()
            await asyncio.Event().wait()

    begun = asyncio.Event()
    async with Client(etcd) as client:
        serving = asyncio.create_task(serve(client))
        await begun.wait()
        serving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await serving
        assert await client.service_resolve(name) == ()
