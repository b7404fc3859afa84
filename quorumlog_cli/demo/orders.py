"""The orders of `demo partition`: sagas that are half done when the network is cut.

An order reserves stock, and then pays. The service holds the payments until the cut. So the nodes of the
minority cannot record their outcomes, and others repeat these calls. Every second payment is declined.
"""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from quorumlog import Coordinator, Refused, Saga, aiohttp_participant, create_table
from quorumlog._protocol.signing import SECRET_VARIABLE
from quorumlog_cli.cluster.disk import scratch_directory
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.record import Claim
from quorumlog_cli.tx.client import CoordinatorClient, RequestError

TIMEOUT_S: Final = 30.0
EFFECTS: Final = {"succeed": ["reserve", "pay"], "failed": ["reserve", "release"]}
"""What the service must have done for an order, by its final status."""


class Orders:
    """Two orders for each node, and the service that they call."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._gids = {f"{node.name}-{kind}": node for node in nodes for kind in ("paid", "declined")}
        self._may_pay = asyncio.Event()

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run the service. Raises TransactionError, ClusterError."""
        os.environ.pop(SECRET_VARIABLE, None)  # the demo's nodes do not have the user's secret
        with scratch_directory() as directory:
            self._connect = partial(sqlite3.connect, directory / "orders.db")
            with contextlib.closing(self._connect()) as connection:
                create_table(connection)
                connection.execute("CREATE TABLE effects (gid TEXT, step TEXT)")
                connection.commit()
            app = web.Application(middlewares=[self._hold_payments])
            app.add_routes(
                web.post(f"/{step}", self._handler(step)) for step in ("reserve", "pay", "release")
            )
            app.router.add_post("/ping", _ping)
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
            await runner.setup()
            try:
                await web.TCPSite(runner, "127.0.0.1", 0).start()
                self._url = f"http://127.0.0.1:{runner.addresses[0][1]}"
                await self._start_executors()
                yield
            finally:
                await runner.cleanup()

    async def _start_executors(self) -> None:
        """Make each node execute the orders that it accepts. A node begins to once it has seen a saga."""
        client = CoordinatorClient(self._nodes[0].coordinator_url, token="", timeout_s=TIMEOUT_S)

        async def warm_up(node: Node) -> None:
            async with Coordinator(node.coordinator_url) as coordinator:
                await coordinator.run(Saga().step(f"{self._url}/ping"))

        async def are_started() -> bool:
            executors: Sequence[str] = ()
            with contextlib.suppress(RequestError):
                executors = (await asyncio.to_thread(client.status))["executors"]
            missing = [node for node in self._nodes if node.name not in executors]
            await asyncio.gather(*map(warm_up, missing))
            return not missing

        await wait_until(are_started, "every node executes transactions", TIMEOUT_S)

    def _handler(self, step: str) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        @aiohttp_participant(self._connect)
        def handle(cursor: sqlite3.Cursor, gid: str) -> None:
            if step == "pay" and gid.endswith("declined"):
                raise Refused("the card was declined")
            cursor.execute("INSERT INTO effects VALUES (?, ?)", [gid, step])

        return handle

    @web.middleware
    async def _hold_payments(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path == "/pay":
            await self._may_pay.wait()
        return await handler(request)

    async def place(self) -> None:
        """Submit the orders, and wait until each has its stock. Raises TransactionError, ClusterError."""

        async def submit(gid: str, node: Node) -> None:
            order = Saga(gid=gid, retry_interval_s=1)
            order.step(f"{self._url}/reserve", compensate=f"{self._url}/release", payload=gid)
            order.step(f"{self._url}/pay", payload=gid)
            async with Coordinator(node.coordinator_url) as coordinator:
                await coordinator.submit(order)

        async def are_reserved() -> bool:
            return all((await asyncio.to_thread(self._effects)).values())

        await asyncio.gather(*(submit(gid, node) for gid, node in self._gids.items()))
        await wait_until(are_reserved, "each order has reserved its stock", TIMEOUT_S)

    def release_payments(self) -> None:
        self._may_pay.set()

    async def claim(self) -> Claim:
        """Wait for the orders to end, and judge them. Raises TransactionError."""
        statuses: dict[str, str] = {}
        async with Coordinator([node.coordinator_url for node in self._nodes]) as coordinator:

            async def have_ended() -> bool:
                for gid in self._gids:
                    statuses[gid] = found.status if (found := await coordinator.find(gid)) else "lost"
                return set(statuses.values()) <= EFFECTS.keys()

            with contextlib.suppress(ClusterError):
                await wait_until(have_ended, "the orders have ended", TIMEOUT_S)
        return judge_orders(statuses, await asyncio.to_thread(self._effects))

    def _effects(self) -> dict[str, list[str]]:
        effects: dict[str, list[str]] = {gid: [] for gid in self._gids}
        with contextlib.closing(self._connect()) as connection:
            for gid, step in connection.execute("SELECT gid, step FROM effects ORDER BY rowid"):
                effects[gid].append(step)
        return effects


async def _ping(_: web.Request) -> web.Response:
    return web.Response()


def judge_orders(statuses: Mapping[str, str], effects: Mapping[str, list[str]]) -> Claim:
    """Compare the coordinator's status of each order with what the service has done for it."""
    for gid, status in statuses.items():
        if effects[gid] != EFFECTS.get(status):
            done = ", ".join(effects[gid]) or "nothing"
            return Claim(
                f"order {gid} DID NOT END ONCE: it is `{status}`, and the service did: {done}", False
            )
    paid = sum(status == "succeed" for status in statuses.values())
    return Claim(
        f"each order ended once: {paid} were paid, and {len(statuses) - paid} were declined and gave their "
        "stock back",
        True,
    )
