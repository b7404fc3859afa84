"""While one tenant of a route stays down, every `run.post` of two workers gets its turn."""

import asyncio
from collections import Counter
from contextvars import copy_context
from types import SimpleNamespace

import pytest

from quorumlog import Refused
from quorumlog._protocol import backoff
from quorumlog.http import Reply
from quorumlog.workflows import Workflows
from tests.support.tenants import URLS, Tenants, plant_newest_first
from tests.workflow_simulator.cluster import Cluster
from tests.workflow_simulator.loop import ProcessLoop, end_all
from tests.workflow_simulator.workers import CLUSTER, SERVICE, ClientProcess, World

WORKS = "http://stock.example/take"


async def pay(run, url: str, is_undo: bool):
    if is_undo:
        await run.post(WORKS, undo=url)
        raise Refused("out of stock")
    await run.post(url)


async def run_tenants(tenants):
    has_undos = tenants.random.random() < 0.5

    async def post(url, params, *_):
        await asyncio.sleep(tenants.random.uniform(0.001, 0.1))
        return Reply(200 if url == WORKS else tenants.answer(int(params["gid"])), "")

    async def begin(number, url):
        process, flow = tenants.random.choice(workers)
        await process.spawn(flow.start(str(number), url, has_undos and tenants.random.random() < 0.5))

    cluster = Cluster("tenants", tenants.random, context=copy_context())
    cluster.counts = Counter()
    world = SimpleNamespace(node_names=["n1", "n2"], random=tenants.random, cluster=cluster)
    processes, workers = [cluster.start_node(name).process for name in world.node_names], []
    try:
        for name in ("p1", "p2"):
            processes.append(process := ClientProcess(world, name))
            flows = Workflows(SERVICE, CLUSTER)
            workers.append((process, flows.workflow(pay)))
            await process.spawn(flows.open(process._transport(), World(SimpleNamespace(post=post), None)))
        await tenants.run(begin)
    finally:
        await end_all(processes)


def simulate(seed, naming, monkeypatch):
    tenants = Tenants(seed, naming)
    monkeypatch.setattr(backoff, "random", tenants.random)
    with asyncio.Runner(loop_factory=ProcessLoop) as runner:
        runner.run(run_tenants(tenants))
    return tenants.problems(lambda failures: min(2**failures, 60))


@pytest.mark.slow
@pytest.mark.parametrize("naming", URLS)
@pytest.mark.parametrize("seed", [0])
def test_every_call_gets_its_turn(seed, naming, monkeypatch):
    assert not simulate(seed, naming, monkeypatch)


@pytest.mark.slow
def test_a_planted_bug_is_found(monkeypatch):
    plant_newest_first(monkeypatch)
    assert any(simulate(seed, "path", monkeypatch) for seed in range(3))
