"""`returns=` converts a participant's answer, and an answer that does not match is never used."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import pytest
from aiohttp import web

from quorumlog import Coordinator, NeedsAttention, RollingBack, Run, Workflows
from tests.library.bank import Bank
from tests.library.town import Town

AMOUNT = "1234.123456789012345678"


@dataclass
class Receipt:
    amount: Decimal


class Cashier(Town):
    def app(self) -> web.Application:
        async def pay(request: web.Request) -> web.Response:
            return web.Response(text=f'{{"amount": {AMOUNT}}}')

        app = web.Application()
        app.router.add_post("/pay", pay)
        return app


@pytest.fixture
async def town(bank: Bank, tmp_path: Path) -> AsyncIterator[Cashier]:
    town = Cashier(bank)
    async with town.running(tmp_path / "state"):
        yield town


def urls_of(town: Town) -> tuple[str, ...]:
    return [*town.client._coordinator._nodes._router._urls]


async def test_the_answer_of_a_try(town: Cashier) -> None:
    async with Coordinator(urls_of(town)) as client:
        async with client.tcc() as tries:
            assert await tries.call(f"{town.url}/pay", returns=Receipt) == Receipt(Decimal(AMOUNT))
        with pytest.raises(RollingBack, match="its response is not a valid list"):
            async with client.tcc() as tries:
                await tries.call(f"{town.url}/pay", returns=list[Receipt])


async def test_the_answer_of_a_post(town: Cashier) -> None:
    flows = Workflows("shop", urls_of(town))

    @flows.workflow
    async def order(run: Run, is_right: bool) -> Receipt:
        return await run.post(f"{town.url}/pay", returns=Receipt if is_right else list[Receipt])

    async with flows:
        assert await order.run("right", True) == Receipt(Decimal(AMOUNT))
        with pytest.raises(NeedsAttention, match="the call succeeded, but its response is not a valid"):
            await order.run("wrong", False)
