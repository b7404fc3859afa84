"""The coordinator finds what the Python client registers."""

import pytest

from coordinator.storage.registry import addresses_of
from kvstore.client import Client, Put, ServiceInstance
from kvstore.store import Store
from quorumlog_server.standalone import etcd_view
from tests.support.coordinator.on_etcd import private_etcd
from tests.support.kvstore.replicas import LocalReplica, command_of


async def test_instances_in_the_store(tmp_path):
    store = Store(str(tmp_path / "state"))
    replica = LocalReplica(store)
    for name, address in (("pay", "10.0.0.2:80"), ("pay", "10.0.0.1:80"), ("payments", "10.0.0.3:80")):
        instance = ServiceInstance(name, address)
        put = Put(instance.key, instance.value).to_request()
        await replica.propose(command_of(put), timeout_s=1)
    assert await addresses_of(store, "pay") == ["10.0.0.1:80", "10.0.0.2:80"]
    assert await addresses_of(store, "ship") == []
    store.close()
    with pytest.raises(OSError, match="server stopped"):
        await addresses_of(store, "pay")


async def test_instances_of_go_zero_and_kratos(tmp_path):
    store = Store(str(tmp_path / "state"))
    replica = LocalReplica(store)
    for key, value in {
        "pay.rpc/7587880000000000001": "10.0.0.1:8080",
        "pay.rpc/7587880000000000002": "10.0.0.1:8080",  # restarted before its lease has expired
        "pay.rpc/3": "not an address",
        "pay.rpc/4/backup": "10.0.0.4:1",
        "pay.rpc/database": "10.0.0.5:5432",
        "/shop/pay/1": "10.0.0.7:1",
        "pay.rpc/5/6": "10.0.0.8:1",
        "pay.rpc2/1": "10.0.0.6:1",
        "/microservices/pay/a": '{"name": "pay", "endpoints": ["http://10.0.1.1:80", "grpc://10.0.1.1:90"]}',
        "/microservices/pay/b": '{"endpoints": ["grpc://10.0.1.2:90?isSecure=false", "grpcs://10.0.1.3:90"]}',
        "/microservices/pay/c": '{"endpoints": ["grpc://10.0.1.4:90?isSecure=true", "grpc://nothing"]}',
        "/microservices/pay/d": '{"endpoints": [1]}',
        "/microservices/pay/e": "[",
        "/microservices/payments/a": '{"endpoints": ["grpc://10.0.1.5:90"]}',
    }.items():
        await replica.propose(command_of(Put(key.encode(), value.encode()).to_request()), timeout_s=1)
    assert await addresses_of(store, "etcd:///pay.rpc") == ["10.0.0.1:8080"]
    assert await addresses_of(store, "etcd:///%2Fshop%2Fpay") == ["10.0.0.7:1"]
    kratos = ["10.0.1.1:90", "10.0.1.2:90", "grpcs://10.0.1.3:90", "grpcs://10.0.1.4:90"]
    assert await addresses_of(store, "discovery:///pay") == kratos
    store.close()


async def test_a_name_with_large_values_is_not_read_to_its_end(tmp_path):
    store = Store(str(tmp_path / "state"))
    replica = LocalReplica(store)
    for number in range(7):
        await replica.propose(
            command_of(Put(b"films/%d" % number, bytes(1 << 20)).to_request()), timeout_s=20
        )
    with pytest.raises(OSError, match="exceed 4194304 bytes"):
        await addresses_of(store, "etcd:///films")
    assert len(await store.scan(b"films/", b"films0", bytes_max=4 << 20)) == 4
    store.close()


@pytest.mark.slow
async def test_a_name_with_large_values_in_etcd():
    async with (
        private_etcd() as etcd,
        Client(etcd.endpoints) as client,
        etcd_view.registry_client(client) as registry,
    ):
        await client.put("pay/1", "10.0.0.1:1")
        for number in range(5):
            await client.put(f"films/{number}", bytes(1 << 20))
        with pytest.raises(OSError, match="4194304"):
            await etcd_view.addresses_of(registry, "etcd:///films")
        assert await etcd_view.addresses_of(registry, "etcd:///pay") == ["10.0.0.1:1"]
