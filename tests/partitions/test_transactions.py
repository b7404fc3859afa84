"""The network is cut in the middle of a transaction."""

import asyncio
import sqlite3
from contextlib import closing
from functools import partial

import pytest
from aiohttp import ClientSession, web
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


async def executors_of(node):
    async with ClientSession(node.coordinator_url) as session, session.get("/v1/status") as response:
        return (await response.json())["executors"]


async def test_the_majority_finishes_a_saga_and_each_step_takes_effect_once(quorumlog_cluster, tmp_path):
    cluster = quorumlog_cluster
    n1, n2, n3 = cluster.nodes
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    with closing(connect()) as database:
        create_table(database)
        database.execute("CREATE TABLE done (step TEXT)")
    payments = []

    @aiohttp_participant(connect)
    def do(cursor, step):
        cursor.execute("INSERT INTO done VALUES (?)", [step])

    async def pay(request):
        payments.append(request)
        if len(payments) == 1:  # n1 executes the saga, and cannot record that this call succeeds
            await asyncio.to_thread(cluster.partition, [n1], [n2, n3])
        return await do(request)

    app = web.Application()
    app.add_routes([web.post("/do", do), web.post("/pay", pay)])
    async with TestServer(app) as shop, Coordinator(n1.coordinator_url) as minority, asyncio.timeout(60):
        url = f"http://127.0.0.1:{shop.port}"
        # A new node begins to execute sagas once it has seen one. Until then, another node may get ours.
        while n1.name not in await executors_of(n1):
            await minority.run(Saga().step(f"{url}/do", payload="warm up"))

        order = Saga().step(f"{url}/do", compensate=f"{url}/undo", payload="reserve")
        await minority.submit(order.step(f"{url}/pay", payload="pay"))
        async with Coordinator(cluster.coordinator_urls(n2, n3)) as majority:
            status = None
            while status != "succeed":
                await asyncio.sleep(0.2)
                status = (await majority.find(order.gid)).status

    assert len(payments) > 1, "another node has repeated the call"
    with closing(connect()) as database:
        done = database.execute("SELECT step FROM done WHERE step != 'warm up'").fetchall()
    assert done == [("reserve",), ("pay",)]
