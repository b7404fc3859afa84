"""The order in which the instances of a service are called."""

import pytest

from coordinator.participants.client import Services
from coordinator.participants.connections import NoConnection


async def test_instances_are_called_round_robin_while_others_come_and_go():
    instances = ["c", "a", "b"]

    async def find(name):
        return instances if name == "pay" else ["x", "y"]

    services = Services(find)
    firsts = []
    for _ in range(4):
        firsts.append((await services.round_robin("pay"))[0])
        await services.round_robin("ship")  # has its own rotation
    assert firsts == ["a", "b", "c", "a"]
    assert await services.round_robin("pay") == ["b", "c", "a"]
    instances.remove("b")
    assert await services.round_robin("pay") == ["c", "a"]
    instances.clear()
    with pytest.raises(NoConnection, match="no instance of the service pay"):
        await services.round_robin("pay")


async def test_a_registry_that_fails():
    async def find(name):
        raise OSError("the store is closed")

    with pytest.raises(NoConnection, match="pay is not found: the store is closed"):
        await Services(find).round_robin("pay")
