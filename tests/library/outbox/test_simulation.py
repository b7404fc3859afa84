"""Relays and consumers under random speeds and faults: each message takes effect once and in order, or is
reversed, and no attempt fails without a fault. simulation/ has the world and the invariants."""

import asyncio
import secrets
import sqlite3
from contextlib import closing
from functools import partial
from random import Random

import confluent_kafka
import psycopg
import pytest

from quorumlog._protocol import backoff
from quorumlog.http import HttpClient
from tests.library.outbox.simulation import kafka
from tests.library.outbox.simulation.faults import Faults
from tests.library.outbox.simulation.services import PROCESS, TOPICS, Services
from tests.library.outbox.simulation.threads import in_thread, simulate_threads_and_clocks
from tests.support.servers import Postgres
from tests.support.virtual_loop import run_virtually

ORDERS = 50


def sqlite(path):
    connect = partial(sqlite3.connect, path, timeout=0)
    with closing(connect()) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    return partial(connect, factory=Unsynced)


class Unsynced(sqlite3.Connection):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.execute("PRAGMA synchronous = OFF")


def postgres(server):
    server.execute("DROP SCHEMA IF EXISTS simulation CASCADE; CREATE SCHEMA simulation")
    return partial(psycopg.connect, server.url, options="-c search_path=simulation -c lock_timeout=1")


def simulate(patches, faults, services):
    broker, ids = kafka.Broker(faults), Random(faults.random.random())
    simulate_threads_and_clocks(patches)
    patches.setattr(backoff, "random", faults.random)
    patches.setattr(secrets, "token_hex", lambda size: ids.randbytes(size).hex())
    patches.setattr(HttpClient, "request", staticmethod(services.request))
    for name in ("Producer", "Consumer"):
        client = partial(getattr(kafka, name), broker)
        patches.setattr(confluent_kafka, name, lambda *a, client=client, **b: client(PROCESS.get(), *a, **b))


async def run(patches, faults, services):
    simulate(patches, faults, services)
    await in_thread(services.create_tables)
    roles = ["relay", *TOPICS] + ["relay", TOPICS[0]] * bool(faults.kinds and faults.random.random() < 0.5)
    stopped = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for role in roles:
            tasks.create_task(services.keep_running(role, stopped))
        outages = [
            ("broker", "broker"),
            ("database", "shop"),
            ("database", "account"),
            ("proxy", "participant"),
        ]
        for kind, name in outages:
            tasks.create_task(faults.cause_outages(kind, name))
        await in_thread(services.sell, ORDERS)
        for _ in range(20):
            if not await in_thread(services.is_done):
                await asyncio.sleep(1)
        faults.are_over = True
        for _ in range(300 if faults.kinds else 1):  # without a fault, nothing waits for a lease
            if is_done := await in_thread(services.is_done):
                break
            await asyncio.sleep(2)
        stopped.set()
    await asyncio.sleep(60)  # calls that hang may still commit
    await in_thread(services.check)
    assert is_done, "messages still wait"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("shares", [False, True], ids=["alone", "sharing"])
@pytest.mark.parametrize(
    ("database", "seed"),
    [("sqlite", seed) for seed in range(3)]
    + [
        pytest.param(database, seed, marks=pytest.mark.slow)
        for database in ("sqlite", "postgres")
        for seed in range(3, 33)
    ],
)
def test_each_order_is_paid_or_reversed_once_and_in_order(database, seed, shares, servers, tmp_path, caplog):
    account = postgres(servers(Postgres)) if database == "postgres" else sqlite(tmp_path / "account.db")
    faults = Faults(2 * seed + shares)
    services = Services(faults, {"shop": sqlite(tmp_path / "shop.db"), "account": account}, shares=shares)
    try:
        with pytest.MonkeyPatch.context() as patches:
            run_virtually(run(patches, faults, services))
    finally:
        for client in services.clients:
            client.engine.dispose()
    assert not (faults.is_calm and caplog.text), "a warning without a fault"
