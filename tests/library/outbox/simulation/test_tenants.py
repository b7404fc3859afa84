"""While one tenant of a route stays down, every message of two relays, or of a consumer, gets its turn."""

import asyncio
import json
from contextlib import AsyncExitStack
from functools import partial
from types import SimpleNamespace

import confluent_kafka
import pytest

from quorumlog import create_table, outbox
from quorumlog._protocol import backoff
from quorumlog.http import HttpClient, Reply
from tests.library.outbox.simulation import kafka
from tests.library.outbox.simulation.faults import Faults
from tests.library.outbox.simulation.threads import simulate_threads_and_clocks
from tests.support.outbox_producer import Producer, connect_fast
from tests.support.tenants import URLS, Tenants, plant_newest_first
from tests.support.virtual_loop import run_virtually

CASES = [*((naming, 0) for naming in URLS), ("payload", 1), ("payload", 4)]
"""How the tenants are named, and the `concurrency` of a consumer, or 0 for relays."""


async def run_tenants(tenants, concurrency, patches, path):
    async def request(method, url, *, body, **_):
        await asyncio.sleep(tenants.random.uniform(0.001, 0.1))
        return Reply(tenants.answer(json.loads(body)), "no")

    async def begin(number, url):
        if concurrency:
            records = broker.topics["orders"]
            headers = [("message-id", b"%d" % number)]
            records.append(kafka.Record("orders", len(records), str(number), f"key-{number}", headers))
        else:
            producer.add(url, [number])

    broker = kafka.Broker(Faults(0))
    simulate_threads_and_clocks(patches)
    patches.setattr(backoff, "random", tenants.random)
    patches.setattr(HttpClient, "request", staticmethod(request))
    patches.setattr(
        confluent_kafka, "Consumer", partial(kafka.Consumer, broker, SimpleNamespace(has_crashed=False))
    )
    producer = Producer(partial(connect_fast, path))
    create_table(producer.connect)
    if concurrency:
        options = {"name": "shop", "kafka": "simulated", "concurrency": concurrency}
        relays = [outbox.Consumer(producer.connect, "kafka://orders", URLS["payload"], **options)]
    else:
        relays = [outbox.Relay(producer.connect) for _ in range(tenants.random.choice([1, 2]))]
    async with AsyncExitStack() as running:
        for relay in relays:
            await running.enter_async_context(relay)
        await tenants.run(begin)


def simulate(seed, naming, concurrency, directory):
    tenants = Tenants(seed, naming)
    with pytest.MonkeyPatch.context() as patches:
        run_virtually(run_tenants(tenants, concurrency, patches, directory / f"{seed}.db"))
    return tenants.problems(lambda failures: min(2**failures, 300))


@pytest.mark.slow
@pytest.mark.parametrize(("naming", "concurrency"), CASES)
@pytest.mark.parametrize("seed", [0])
def test_every_message_gets_its_turn(seed, naming, concurrency, tmp_path):
    assert not simulate(seed, naming, concurrency, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("naming", "concurrency"), [("path", 0), ("payload", 1)])
def test_a_planted_bug_is_found(naming, concurrency, monkeypatch, tmp_path):
    plant_newest_first(monkeypatch)
    assert any(simulate(seed, naming, concurrency, tmp_path) for seed in range(3))
