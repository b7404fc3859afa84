"""The network is cut in the middle of a transaction."""

import asyncio
import sqlite3
from contextlib import closing
from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Coordinator, Saga, aiohttp_participant, create_table

pytestmark = pytest.mark.slow


def test_a_transfer_cannot_spend_what_the_other_side_has_spent(quorumlog_cluster):
    cluster = quorumlog_cluster
    n1, n2, n3 = cluster.nodes
    minority, majority = cluster.client(n1, timeout_s=30), cluster.client(n2, n3, timeout_s=30)
    majority.put("account/ada", "10")

    def pay(payee, transaction):
        if transaction.get("account/ada").value != b"10":
            return "no money"
        transaction.put("account/ada", "0")
        transaction.put(f"account/{payee}", "10")
        return "paid"

    def pay_bob_across_a_partition(transaction):
        outcome = pay("bob", transaction)
        if outcome == "paid":  # but not committed yet
            cluster.partition([n1], [n2, n3])
            assert majority.transact(partial(pay, "cy")) == "paid"
            cluster.heal()
        return outcome

    assert minority.transact(pay_bob_across_a_partition) == "no money"
    balances = {kv.key: kv.value for kv in majority.get_prefix("account/")}
    assert balances == {b"account/ada": b"0", b"account/cy": b"10"}


async def test_the_majority_finishes_a_saga_and_each_step_takes_effect_once(quorumlog_cluster, tmp_path):
    cluster = quorumlog_cluster
    n1, n2, n3 = cluster.nodes
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    with closing(connect()) as database:
        create_table(database)
        database.execute("CREATE TABLE done (step TEXT)")
    calls = []

    @aiohttp_participant(connect)
    def do(cursor, step):
        cursor.execute("INSERT INTO done VALUES (?)", [step])

    async def pay(request):
        calls.append("pay")
        if len(calls) == 1:  # n1 executes the saga, and cannot record that this call succeeds
            await asyncio.to_thread(cluster.partition, [n1], [n2, n3])
        return await do(request)

    app = web.Application()
    app.add_routes([web.post("/reserve", do), web.post("/release", do), web.post("/pay", pay)])
    async with TestServer(app) as shop, Coordinator(n1.coordinator_url) as minority:
        url = f"http://127.0.0.1:{shop.port}"
        order = Saga()
        order.step(f"{url}/reserve", compensate=f"{url}/release", payload="reserve")
        order.step(f"{url}/pay", payload="pay")
        await minority.submit(order)

        async with Coordinator(cluster.coordinator_urls(n2, n3)) as majority, asyncio.timeout(60):
            await majority.run(order)  # the same id, so this only waits for the saga's end

    assert len(calls) > 1, "another node has repeated the call"
    with closing(connect()) as database:
        assert database.execute("SELECT step FROM done").fetchall() == [("reserve",), ("pay",)]
