"""Long sagas, many sagas, their searches, and the backlog of an outbox."""

import asyncio
import time
from functools import partial

import pytest

from coordinator.scope import Scope
from coordinator.storage.queries import Query
from coordinator.transaction import Result
from quorumlog.http import Reply
from quorumlog.outbox.relay import scanner
from tests.library.growth.counting import FACTOR, Calls, check_linear
from tests.library.outbox.virtual import URL, Relaying
from tests.support.coordinator.world import World, saga, virtually

pytestmark = pytest.mark.slow

SIZE = 80
ROW_S = 0.000_05


async def long_saga(world, size):
    await world.client.submit(saga("long", steps=size))
    await world.finished("long")


async def long_rollback(world, size):
    world.participants.answers[f"{size:02}/action"] = [Result.REFUSED]
    await long_saga(world, size)


async def many_sagas(world, size):
    await asyncio.gather(*(world.client.submit(saga(f"g{number}")) for number in range(size)))
    for number in range(size):
        await world.finished(f"g{number}")


async def an_outage(world, size):
    world.participants.answers["action"] = [Result.UNREACHABLE]
    asyncio.get_running_loop().call_later(10, world.participants.answers.clear)
    await many_sagas(world, size)


async def a_search_for_each_service(world, size):
    for number in range(size):
        await world.client.submit(saga(f"g{number}"), scope=Scope(f"service-{number}"))
    for number in range(size):
        assert len((await world.client.find(Query(service=f"service-{number}"))).transactions) == 1


@pytest.mark.parametrize("work", [long_saga, long_rollback, many_sagas, an_outage, a_search_for_each_service])
def test_sagas_grow_linearly(work):
    @virtually
    async def measure(size, calls):
        async with World() as world:
            with calls.counting():
                await work(world, size)

    measure(SIZE, small := Calls())
    measure(FACTOR * SIZE, large := Calls())
    check_linear(small, large)


async def read_slowly(read, *arguments):
    """A relay paces its scans by how long they take, which on virtual time would be nothing."""
    rows = await read(*arguments)
    time.sleep(len(rows) * ROW_S)  # noqa: ASYNC251
    return rows


@pytest.mark.parametrize("outage_s", [0, 10])
@pytest.mark.parametrize("keys", ["none", "one", "each"])
def test_an_outbox_grows_linearly(tmp_path, keys, outage_s):
    @virtually
    async def measure(size, calls):
        with pytest.MonkeyPatch.context() as patches:
            patches.setattr(scanner, "_read", partial(read_slowly, scanner._read))
            world = Relaying(patches, tmp_path / f"{size}.db", lambda _: Reply(503 if outage_s else 200, ""))
            asyncio.get_running_loop().call_later(
                outage_s, setattr, world, "answer", lambda _: Reply(200, "")
            )
            with calls.counting():
                for number in range(size):
                    world.producer.add(URL, [number], key={"none": "", "one": "a", "each": number}[keys])
                async with world.running():
                    await world.until_waiting()

    measure(SIZE, small := Calls())
    measure(FACTOR * SIZE, large := Calls())
    check_linear(small, large)
