"""While one tenant of a route stays down, every call of three nodes gets its turn."""

import asyncio
from types import SimpleNamespace

import pytest

from coordinator.participants.protocol import Answer, classify
from coordinator.transaction import Branch, Options, Result, Status, Transaction
from tests.coordinator.bank.cluster import Cluster
from tests.support.tenants import URLS, Tenants, plant_newest_first
from tests.support.virtual_loop import run_virtually

RETRY_INTERVAL_S = 2


async def simulate(seed, naming):
    tenants = Tenants(seed, naming)
    models = tenants.random.choice([["saga"], ["tcc"], ["saga", "msg", "tcc"]])

    async def call(request):
        await asyncio.sleep(tenants.random.uniform(0.001, 0.1))
        status = tenants.answer(int(request.gid))
        return Answer(classify(status, "") if status else Result.TIMEOUT, status or None, "no", 10, "")

    async def begin(number, url):
        coordinator, model = cluster.any_node().coordinator, tenants.random.choice(models)

        def transaction(*branches):
            options = Options(retry_interval_s=RETRY_INTERVAL_S)
            return Transaction(str(number), model, Status.PREPARED, 0, 0, options, [*branches])

        if model == "tcc":
            await coordinator.prepare(transaction())
            await coordinator.register(
                str(number), model, Branch("01", {"cancel": url, "confirm": url}, "{}")
            )
            await coordinator.submit(transaction())
        else:
            urls = {"compensate": url} if model == "saga" else {}
            await coordinator.submit(transaction(Branch("01", urls | {"action": url}, "{}")))

    async with Cluster(tenants.random, SimpleNamespace(call=call)) as cluster:
        await tenants.run(begin)
    return tenants.problems(lambda failures: RETRY_INTERVAL_S * 2**failures, holds_first_attempts=True)


@pytest.mark.slow
@pytest.mark.parametrize("naming", URLS)
@pytest.mark.parametrize("seed", [0])
def test_every_call_gets_its_turn(seed, naming):
    assert not run_virtually(simulate(seed, naming))


@pytest.mark.slow
def test_a_planted_bug_is_found(monkeypatch):
    plant_newest_first(monkeypatch)
    assert any(run_virtually(simulate(seed, "path")) for seed in range(3))
