"""Sends sagas to ten services, of which three misbehave, each time in another way.

    python -m tests.soak.bad_services                  50 sagas a second, 20 s for each kind of fault
    TMPDIR=/dev/shm python -m tests.soak.bad_services    without the pauses of a disk, which others may cause

Three nodes execute the sagas. Each has two steps at two different services. Those that need none of the three
bad services may take at most twice the usual time. When all services work again, every saga must finish.

It needs `unshare`, and root or unprivileged user namespaces: the services have names, which a name server of
this program answers.

Exit status 1 if a check fails.
"""

import argparse
import asyncio
import random
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import aiohttp
from aiohttp import web

from quorumlog_cli.bench.histogram import Histogram
from tests.soak.common import AFTER_ERROR_S, parser_of, run, say
from tests.support.cluster import netns
from tests.support.cluster.cluster import HANG_S, started
from tests.support.cluster.coordinators import Coordinators
from tests.support.ports import free_port

SERVICES = 10
BAD = 3
FINISH_S_MAX = 600.0
ROW_S = 0.05
ROW_WAIT_S = 1.0


type Fault = Callable[[Service, web.Request], Awaitable[web.StreamResponse]]
"""Answers in place of a service."""


class Service:
    """Does its work in a few milliseconds, until it has a `fault`."""

    def __init__(self, number: int) -> None:
        self.name = f"service{number}.test"
        self.port = free_port()
        self.fault: Fault | None = None
        self.row = asyncio.Lock()
        self._runner: web.AppRunner | None = None

    def url(self, path: str) -> str:
        return f"http://{self.name}:{self.port}/{path}"

    async def handle(self, request: web.Request) -> web.StreamResponse:
        return await self.work() if self.fault is None else await self.fault(self, request)

    async def work(self) -> web.StreamResponse:
        await asyncio.sleep(0.002)
        return web.Response()

    async def start(self) -> None:
        app = web.Application()
        app.router.add_route("*", "/{path}", self.handle)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self.port).start()

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def set_fault(self, fault: Fault | None) -> None:
        self.fault = fault
        if fault is down:
            await self.stop()
        elif self._runner is None:
            await self.start()


# --- faults -------------------------------------------------------------------------------------------------


async def down(service: Service, request: web.Request) -> web.StreamResponse:
    """Nobody listens. Connections that exist were closed."""
    raise ConnectionResetError


async def slow(service: Service, request: web.Request) -> web.StreamResponse:
    await asyncio.sleep(10)
    return web.Response()


async def route_missing(service: Service, request: web.Request) -> web.StreamResponse:
    return web.Response(status=404) if request.path == "/take" else await service.work()


async def too_many(service: Service, request: web.Request) -> web.StreamResponse:
    return web.Response(status=429, headers={"Retry-After": "5"})


async def garbage(service: Service, request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.write(random.randbytes(1000))  # type: ignore[attr-defined]
    request.transport.close()
    return web.Response()


async def busy_row(service: Service, request: web.Request) -> web.StreamResponse:
    """All calls change the same row, one after the other, and give up if they wait for long."""
    try:
        async with asyncio.timeout(ROW_WAIT_S):
            await service.row.acquire()
    except TimeoutError:
        return web.Response(status=500, text="lock wait timeout exceeded")
    try:
        await asyncio.sleep(ROW_S)
        return web.Response()
    finally:
        service.row.release()


async def nameless(service: Service, request: web.Request) -> web.StreamResponse:
    """The name server does not answer for this service. Calls on connections that exist still work."""
    return await service.work()


FAULTS = (down, slow, route_missing, too_many, garbage, busy_row, nameless)


# --- names --------------------------------------------------------------------------------------------------


class Names(asyncio.DatagramProtocol):
    """A name server. Every name is 127.0.0.1, except that it is silent about services with the fault
    `nameless`."""

    def __init__(self, services: list[Service]) -> None:
        self._services = services
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if any(
            each.fault is nameless and each.name.split(".")[0].encode() in data for each in self._services
        ):
            return
        assert self._transport is not None
        end = data.index(b"\0", 12) + 5
        is_ipv4 = data[end - 4 : end - 2] == b"\0\1"
        answer = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4\x7f\0\0\1" if is_ipv4 else b""
        head = data[:2] + b"\x81\x80\0\1" + bytes([0, is_ipv4]) + b"\0\0\0\0"
        self._transport.sendto(head + data[12:end] + answer, addr)


def use_own_names(directory: Path) -> None:
    """Let all programs in these namespaces ask the name server of this one."""
    settings = directory / "resolv.conf"
    settings.write_text("nameserver 127.0.0.1\n")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "--bind", str(settings), "/etc/resolv.conf"], check=True)


# --- the load -----------------------------------------------------------------------------------------------


class Load:
    """Begins sagas at a steady rate, and measures those that need only good services."""

    def __init__(self, urls: list[str], services: list[Service], rate: int) -> None:
        self._urls = urls
        self._services = services
        self._rate = rate
        self._count = 0

    async def run(self, seconds: float) -> Histogram:
        """Run for a while, and return the latencies of the good sagas in microseconds."""
        latencies = Histogram()
        begin = time.monotonic()
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
            asyncio.TaskGroup() as tasks,
        ):
            for number in range(int(seconds * self._rate)):
                await asyncio.sleep(begin + number / self._rate - time.monotonic())
                tasks.create_task(self._saga(session, latencies))
        return latencies

    async def _saga(self, session: aiohttp.ClientSession, latencies: Histogram) -> None:
        self._count += 1
        chosen = random.sample(self._services, 2)
        steps = [{"action": each.url("take"), "compensate": each.url("give")} for each in chosen]
        is_good = not {*chosen} & {*self._services[:BAD]}
        body = {"gid": f"saga{self._count}", "trans_type": "saga", "steps": steps, "wait_result": is_good}
        url = f"{self._urls[self._count % len(self._urls)]}/api/dtmsvr/submit"
        begin = time.monotonic()
        await _submit(session, url, body)
        if is_good:
            latencies.record(round((time.monotonic() - begin) * 1e6))


async def _submit(session: aiohttp.ClientSession, url: str, body: dict[str, Any]) -> None:
    """Submit a saga, and retry while it is still running or the node is unavailable, as a client would."""
    end_s = time.monotonic() + HANG_S
    while True:
        async with session.post(url, json=body) as response:
            if response.status == 200:
                return
            assert response.status in (425, 503) and time.monotonic() < end_s, await response.text()
        await asyncio.sleep(AFTER_ERROR_S)


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    use_own_names(directory)
    services = [Service(number) for number in range(SERVICES)]
    loop = asyncio.get_running_loop()
    await loop.create_datagram_endpoint(lambda: Names(services), ("127.0.0.1", 53))
    figures: dict[str, Any] = {}
    problems = []

    def note(name: str, latencies: Histogram) -> list[float]:
        found = [latencies.quantile(share) / 1000 for share in (0.5, 0.99, 1)]
        figures[name] = ", ".join(f"{each:.0f}" for each in found)
        say(f"{name}: p50, p99 and maximum {figures[name]} ms, {latencies.count} sagas")
        return found

    with Coordinators(directory / "nodes") as cluster:
        await started(cluster)
        for service in services:
            await service.start()
        load = Load(cluster.urls, services, arguments.rate)
        await load.run(5)  # to warm up
        usual = note("all services work", await load.run(2 * arguments.seconds))
        for first in range(len(FAULTS)):
            faults = [FAULTS[(first + position) % len(FAULTS)] for position in range(BAD)]
            for service, fault in zip(services, faults, strict=False):
                await service.set_fault(fault)
            names = ", ".join(fault.__name__ for fault in faults)
            found = note(names, await load.run(arguments.seconds))
            if any(now > arguments.times * before for now, before in zip(found, usual, strict=True)):
                problems.append(names)
        for service in services:
            await service.set_fault(None)
        figures["s until all were finished"] = round(await cluster.finish(FINISH_S_MAX), 1)
        for service in services:
            await service.stop()
    assert not problems, f"good sagas took over {arguments.times} times as long: {problems}; {figures}"
    return figures


def main() -> int:
    netns.enter()
    parser = parser_of("bad_services", __doc__)
    parser.add_argument("--rate", type=int, default=50, help="sagas a second (%(default)s)")
    parser.add_argument("--seconds", type=float, default=20, help="for each kind of fault (%(default)s)")
    parser.add_argument(
        "--times", type=float, default=2, help="how many times as long good sagas may take (%(default)s)"
    )
    arguments = parser.parse_args()
    return run(arguments, "bad-services", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
