"""The coordinator finds what the Python client registers."""

from __future__ import annotations

import pytest

from coordinator.storage.registry import addresses_of
from kvstore.client import Put, ServiceInstance
from kvstore.store import Store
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
