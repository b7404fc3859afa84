"""A block's decision reaches the coordinator, however its task is cancelled."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import anyio
import pytest

import quorumlog.cancellation
from quorumlog import Coordinator, Tcc, Xa
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.coordinator.world import virtually


@pytest.fixture
async def fake() -> AsyncIterator[FakeCoordinator]:
    fake = FakeCoordinator()
    async with fake.serve(nodes=1):
        yield fake


@pytest.mark.parametrize(("kind", "status"), [(Tcc, "aborting"), (Xa, "aborting"), (Tcc, "submitted")])
@pytest.mark.parametrize("by_anyio", [True, False])
async def test_a_cancelled_block_is_decided(fake, monkeypatch, kind, status: str, by_anyio: bool) -> None:
    monkeypatch.setattr(quorumlog.cancellation, "CANCELLED_WAIT_S_MAX", 60)

    def cancel_again_and_again() -> None:
        if ordering.cancel():
            asyncio.get_running_loop().call_soon(cancel_again_and_again)

    async def order() -> None:
        with anyio.CancelScope() as scope:
            async with Coordinator(fake.urls) as client:
                async with (client.tcc if kind is Tcc else client.xa)(kind(gid="order")):
                    await client.close()  # a request on an idle connection would leave at once
                    (scope.cancel if by_anyio else cancel_again_and_again)()
                    if status == "aborting":
                        await asyncio.Event().wait()
                pytest.fail("the cancellation was swallowed")

    ordering = asyncio.create_task(order())
    await asyncio.wait([ordering])
    assert ordering.result() is None if by_anyio else ordering.cancelled()
    assert fake.transactions["order"]["status"] == status


@virtually
async def test_a_slow_request_continues_in_the_background() -> None:
    is_sent = asyncio.Event()

    async def request() -> None:
        await asyncio.sleep(30)
        is_sent.set()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(quorumlog.cancellation.despite_cancellation(request), 1)
    assert not is_sent.is_set()
    await is_sent.wait()


async def test_anyio_does_not_swallow_a_cancellation_of_the_task() -> None:
    async def request() -> None:
        await asyncio.sleep(0.001)
        leaving.cancel()

    async def leave() -> None:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await quorumlog.cancellation.despite_cancellation(request)

    leaving = asyncio.create_task(leave())
    with suppress(asyncio.CancelledError):
        await leaving
    assert leaving.cancelled()


async def test_a_shielded_future_outlives_its_waiter_and_logs_no_failure(caplog) -> None:
    inner = asyncio.get_running_loop().create_future()
    abandoned, waiting = (quorumlog.cancellation.shield(inner) for _ in range(2))
    abandoned.cancel()
    await asyncio.sleep(0)
    inner.set_exception(ValueError("card 4111"))
    with pytest.raises(ValueError, match="card 4111"):
        await waiting
    assert not caplog.records
