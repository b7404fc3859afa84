"""A workflow whose id the cluster has forgotten is not taken for the earlier one, unless it is the same."""

import json
import sqlite3
from itertools import count

import pytest

from coordinator.storage import keys
from quorumlog import NeedsAttention, Refused, RolledBack, Run, answer_call, create_table
from quorumlog.http import Reply
from tests.library.workflows.world import Process, World, outcome, virtually


class Billing:
    """A database that outlives the cluster, and a participant in front of it."""

    def __init__(self, path, how: str) -> None:
        self._path, self._how = path, how
        self._attempts = count()
        self.ledger: list[int] = []
        create_table(self.connect)

    def connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self._path)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    def charge(self, _, order: dict) -> int:
        self.ledger.append(order["euros"])
        return order["euros"]

    def refund(self, _, order: dict) -> None:
        self.ledger.append(-order["euros"])

    async def answer(self, url: str, params, payload: str, timeout_s: float) -> Reply:
        work = getattr(self, url.rpartition("/")[2])
        return Reply(*answer_call(self.connect, work, params, payload.encode())[:2])

    def pay(self, run: Run, euros: int, **more: object):
        order = {"euros": euros, **more}
        if self._how == "transaction":
            return run.transaction(self.connect, self.charge, order, undo=self.refund)
        return run.post("http://billing/charge", order, undo="http://billing/refund")

    async def renew(self, run: Run, euros: int, token: str = "") -> int:
        try:
            return await self.pay(run, euros)
        except Refused:
            return 0

    async def renew_from(self, run: Run, period: str) -> int:
        return await self.pay(run, 10)

    async def renew_with_a_counter(self, run: Run, euros: int) -> int:
        return await self.pay(run, euros, attempt=next(self._attempts))

    async def renew_later(self, run: Run, euros: int, rounds: int = 0) -> int:
        if not rounds:
            await run.continue_as_new(euros, 1 + next(self._attempts))
        return await self.pay(run, euros)


@pytest.fixture(params=["transaction", "post"])
def billing(request, tmp_path, monkeypatch) -> Billing:
    billing = Billing(tmp_path / "billing.db", request.param)
    monkeypatch.setattr(Process, "_call_service", staticmethod(billing.answer))
    return billing


async def run_and_forget(world: World, function, *arguments: object) -> object:
    result = await outcome(world, function, *arguments)
    await world.restore({keys.FORMAT: world.backup()[keys.FORMAT]})
    return result


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("name", ["renew", "renew_with_a_counter", "renew_later"])
@virtually
async def test_the_same_arguments_get_the_recorded_results(world: World, billing: Billing, name: str) -> None:
    assert [await run_and_forget(world, getattr(billing, name), 10) for _ in range(2)] == [10, 10]
    assert billing.ledger == [10]


@virtually
async def test_a_token_may_differ(world: World, billing: Billing) -> None:
    assert [await run_and_forget(world, billing.renew, 10, token) for token in "ab"] == [10, 10]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("name", ["renew", "renew_later"])
@virtually
async def test_other_arguments_halt_it_and_refund_nothing(world: World, billing: Billing, name: str) -> None:
    renew = getattr(billing, name)
    await run_and_forget(world, renew, 10)
    with pytest.raises(NeedsAttention, match="its id was used before"):
        await outcome(world, renew, 25)
    await world.cancel("1")
    reason = await outcome(world, renew, 25)
    assert reason.startswith("rolled back: cancelled") and RolledBack("1", reason).may_be_committed
    assert billing.ledger == [10]


@virtually
async def test_a_start_without_a_digest_gets_one(world: World, billing: Billing) -> None:
    await run_and_forget(world, billing.renew, 10)
    start = {"service": "shop", "gid": "1", "function": "renew", "arguments": "[[25], {}]"}
    assert (await world.request("start", json.dumps(start | {"payload_digest": "a b"}))).status == 400
    assert (await world.request("start", json.dumps(start))).status == 200
    with pytest.raises(NeedsAttention, match="its id was used before"):
        await outcome(world, billing.renew, 25)


@virtually
async def test_another_period_is_other_work(world: World, billing: Billing) -> None:
    for _ in range(2):
        assert await run_and_forget(world, billing.renew_from, "2027-03-01T00:00:00Z") == 10
    with pytest.raises(NeedsAttention, match="used before"):
        await outcome(world, billing.renew_from, "2027-04-01T00:00:00Z")
    assert billing.ledger == [10]
