"""`demo saga`: a service is down, the node executing the saga dies, and another node finishes it."""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from aiohttp import web

from quorumlog import (
    Coordinator,
    Refused,
    RolledBack,
    Saga,
    TransactionError,
    aiohttp_participant,
    create_table,
)
from quorumlog._protocol.signing import SECRET_VARIABLE
from quorumlog_cli.cluster.disk import scratch_directory
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.ports import port_block
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.testing import LocalCluster
from quorumlog_cli.tx.client import CoordinatorClient, Json, RequestError
from quorumlog_cli.tx.rendering import describe, has_ended

NODES: Final = 3
TIMEOUT_S: Final = 60.0


class Service:
    """A participant with its own database, which contains a single amount."""

    def __init__(self, directory: Path, name: str, amount: int, port: int) -> None:
        self._path = directory / f"{name}.db"
        self._port = port
        self.url: Final = f"http://127.0.0.1:{port}"
        with contextlib.closing(self._connect()) as connection:
            create_table(connection)
            connection.execute("CREATE TABLE store (amount INTEGER)")
            connection.execute("INSERT INTO store VALUES (?)", [amount])
            connection.commit()

    def _connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self._path)

    def amount(self) -> int:
        with contextlib.closing(self._connect()) as connection:
            return int(connection.execute("SELECT amount FROM store").fetchone()[0])

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        @aiohttp_participant(self._connect)
        def take(cursor: sqlite3.Cursor, count: int) -> None:
            cursor.execute("UPDATE store SET amount = amount - ? WHERE amount >= ?", [count, count])
            if cursor.rowcount == 0:
                raise Refused("there is not enough")

        @aiohttp_participant(self._connect)
        def give_back(cursor: sqlite3.Cursor, count: int) -> None:
            cursor.execute("UPDATE store SET amount = amount + ?", [count])

        app = web.Application()
        app.add_routes([web.post("/take", take), web.post("/give_back", give_back)])
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", self._port).start()
            yield
        finally:
            await runner.cleanup()


def order(gid: str, stock: Service, wallet: Service, *, apples: int) -> Saga:
    """Return the saga that takes the apples, and then two euros for each."""
    saga = Saga(gid=gid, retry_interval_s=1)
    for service, count in ((stock, apples), (wallet, 2 * apples)):
        saga.step(f"{service.url}/take", compensate=f"{service.url}/give_back", payload=count)
    return saga


async def run_saga(screen: Screen) -> bool:
    """Run the demo. Return whether every service has the right amount at the end. Raises ClusterError."""
    os.environ.pop(SECRET_VARIABLE, None)  # the demo's nodes do not have the user's secret
    screen.title("A saga: the apples and the money, or neither")
    screen.say("Starting three nodes on this machine, on free ports, in a temporary directory ...")
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        cluster = await stack.enter_async_context(LocalCluster(NODES, directory=directory))
        free_port = port_block()
        stock = Service(directory, "stock", 10, free_port)
        wallet = Service(directory, "wallet", 10, free_port + 1)
        shop = Shop(screen, cluster, stock, wallet)
        try:
            async with stock.running():
                executor = await shop.order_while_wallet_is_down()
                screen.say(
                    f"Killing {executor} (kill -9), which is executing the order. Then the wallet comes back."
                )
                cluster.kill(next(node for node in cluster.nodes if node.name == executor))
                async with wallet.running():
                    await shop.wait_for_completion()
                    await shop.place_unaffordable_order()
        except (RequestError, TransactionError) as error:
            raise ClusterError(str(error)) from error
    screen.say("`quorumlog manual python-library` shows how to write such services.")
    return shop.passed


class Shop:
    """Sells apples at two euros each."""

    def __init__(self, screen: Screen, cluster: LocalCluster, stock: Service, wallet: Service) -> None:
        self._screen = screen
        self.stock = stock
        self.wallet = wallet
        self._urls = ",".join(cluster.coordinator_urls())
        self._client = CoordinatorClient(self._urls, token="", timeout_s=TIMEOUT_S)
        self.passed = True

    async def _transaction(self) -> Json:
        """Return the coordinator's state of the first order."""
        return await asyncio.to_thread(self._client.transaction, "order-1")

    def _check(self, apples: int, euros: int, text: str) -> None:
        """Print `text` as a result, which passes if the services have the expected amounts."""
        amounts = self.stock.amount(), self.wallet.amount()
        passed = amounts == (apples, euros)
        self._screen.result(f"{text}: {amounts[0]} apples and {amounts[1]} euros remain", passed=passed)
        self._screen.show_lines([])
        self.passed &= passed

    async def order_while_wallet_is_down(self) -> str:
        """Place an order while the wallet is down. Return the name of the node that executes it."""
        self._screen.say(
            "A shop has 10 apples, and its customer has 10 euros. Stock and wallet are two services, each "
            "with its own database. The customer orders three apples for six euros, but the wallet is down."
        )
        async with Coordinator(self._urls) as coordinator:
            await coordinator.submit(order("order-1", self.stock, self.wallet, apples=3))

        async def has_failed() -> bool:
            return any(call["failures"] for call in (await self._transaction())["calls"])

        await wait_until(has_failed, "the wallet is called", TIMEOUT_S)
        self._check(7, 10, "the order is half done, and the call to the wallet will be retried")
        return str((await self._transaction())["timeline"][-1]["node"])

    async def wait_for_completion(self) -> None:
        async def is_finished() -> bool:
            return has_ended(await self._transaction())

        await wait_until(is_finished, "the order is finished", TIMEOUT_S)
        self._check(7, 4, "another node has finished the order")
        self._screen.say("This is what `quorumlog tx show order-1` says about it:")
        self._screen.show_lines(describe(await self._transaction(), self._client.now))

    async def place_unaffordable_order(self) -> None:
        self._screen.say("The customer orders five more apples, for ten euros. The wallet has only four.")
        try:
            async with Coordinator(self._urls) as coordinator:
                await coordinator.run(order("order-2", self.stock, self.wallet, apples=5))
        except RolledBack as error:
            self._check(7, 4, f"refused ({error.reason}), and the compensation returned the apples")
        else:
            self._screen.result("the order was not refused", passed=False)
            self.passed = False
