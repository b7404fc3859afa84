"""A request leaves a node that has stalled, and no other. No attempt times out in these tests."""

import asyncio
import threading
from contextlib import AsyncExitStack

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import http, names
from quorumlog.io import BlockingIo, LoopIo, run
from quorumlog.nodes import Nodes
from tests.support.ports import free_port
from tests.support.resolver import NAME, NameServer


class Node:
    """Answers each request with its address."""

    def __init__(self, address: str, port: int) -> None:
        self.address, self.port, self.url = address, port, f"http://{address}:{port}"
        self.check_status: int | None = 200
        """None: checks hang, too."""
        self.statuses: list[int] = []
        self.answers = asyncio.Event()
        self.answers.set()
        self.clients: list[tuple[str, int]] = []
        self.checks = asyncio.Semaphore(0)

    def stall(self, check_status: int | None = None) -> None:
        self.check_status = check_status
        self.answers.clear()

    async def handle(self, request: web.Request) -> web.Response:
        if request.path != "/v1/ready":
            self.clients.append(request.transport.get_extra_info("peername"))
            await self.answers.wait()
            return web.Response(text=self.address, status=self.statuses.pop(0) if self.statuses else 200)
        self.checks.release()
        if self.check_status is None:
            await self.answers.wait()
        return web.Response(status=self.check_status or 200)


@pytest.fixture
async def nodes(monkeypatch):
    for name in "CHECK_INTERVAL_S", "SUSPECT_AFTER_S", "FRESH_S":
        monkeypatch.setattr(f"quorumlog.nodes.{name}", 0.01)
    monkeypatch.setattr(http, "LATE_POLL_S", 0.01)
    names.host_named.cache_clear()
    port = free_port()
    nodes = [Node(f"127.0.0.{number}", port) for number in (1, 2, 3)]
    async with AsyncExitStack() as stack:
        for node in nodes:
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", node.handle)
            await stack.enter_async_context(TestServer(app, host=node.address, port=port))
        earlier = {*threading.enumerate()}
        yield nodes
        for node in nodes:
            node.answers.set()
        for thread in {*threading.enumerate()} - earlier:  # a server that is closing leaks new connections
            if thread.name == "quorumlog health check":
                await asyncio.to_thread(thread.join)


@pytest.fixture(params=[LoopIo, BlockingIo])
def ask(request, nodes):
    """Sends a request with a new client, and returns the address of the node that has answered."""

    async def send(urls, late_s: float) -> str:
        client = Nodes(request.param(), urls or [node.url for node in nodes], "", 60)
        client.attempt_timeout_s = 30
        try:
            return (await client.call_native_api("/submit", "", late_s=late_s)).text
        finally:
            await client.close()

    def ask(*urls: str, late_s: float = 0.01):
        sending = send(urls, late_s)
        return asyncio.ensure_future(sending if request.param is LoopIo else asyncio.to_thread(run, sending))

    return ask


@pytest.mark.parametrize("check_status", [None, 503], ids=["hung", "cut off"])
async def test_a_request_moves_to_the_node_that_works(nodes, ask, check_status) -> None:
    for node in nodes[:2]:
        node.stall(check_status)
    assert await ask() == nodes[2].address
    assert not nodes[1].clients


async def test_the_process_avoids_a_failed_node_until_it_works_again(nodes, ask, monkeypatch) -> None:
    nodes[0].stall()
    await ask()
    assert await ask(late_s=60) != nodes[0].address
    nodes[0].answers.set()
    monkeypatch.setattr("quorumlog.nodes.RECHECK_AFTER_S", 0)
    async with asyncio.timeout(30):
        while await ask(late_s=60) != nodes[0].address:
            pass


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("check_status", [200, 404, 503], ids=["slow request", "no such route", "election"])
async def test_a_request_stays_if_no_node_is_better(nodes, ask, monkeypatch, check_status: int) -> None:
    if check_status != 503:
        monkeypatch.setattr("quorumlog.nodes.SUSPECT_AFTER_S", 30)
    for node in nodes:
        node.stall(check_status)
    asked = ask()
    for _ in range(3):
        await nodes[0].checks.acquire()
    nodes[0].answers.set()
    assert await asked == nodes[0].address
    assert [len(node.clients) for node in nodes] == [1, 0, 0]


async def test_waiting_for_a_result_skips_a_failed_node(nodes, ask) -> None:
    nodes[0].statuses, nodes[1].statuses, nodes[2].statuses = [503], [425, 425], [425, 425]
    assert await ask(late_s=60) == nodes[1].address


async def test_one_name_for_all_nodes(nodes, ask, monkeypatch) -> None:
    NameServer(monkeypatch, *(node.address for node in nodes))
    nodes[0].stall()
    assert await ask(f"http://{NAME}:{nodes[0].port}") != nodes[0].address


async def test_a_name_that_moves_to_another_node(nodes, ask, monkeypatch) -> None:
    server, url = NameServer(monkeypatch, nodes[0].address), f"http://{NAME}:{nodes[0].port}"
    await ask(url, late_s=60)
    nodes[0].stall()
    server.addresses = [nodes[1].address]
    assert await ask(url) == nodes[1].address


async def test_a_lookup_that_hangs_is_like_a_node_that_hangs(nodes, ask, monkeypatch) -> None:
    server = NameServer(monkeypatch, nodes[0].address)
    server.answers.clear()
    assert await ask(f"http://{NAME}:{nodes[0].port}", nodes[1].url) == nodes[1].address
    server.answers.set()


async def test_a_retry_lets_a_load_balancer_choose_again(nodes, ask) -> None:
    nodes[0].statuses = [503]
    await ask(nodes[0].url)
    assert len({*nodes[0].clients}) == 2
