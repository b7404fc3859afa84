"""Runs the `demo saga` shop step by step for the guided scenario, with both services in this process."""

import asyncio
import os
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import cache
from typing import Any, Final

from quorumlog import Coordinator
from quorumlog._text.words import plain
from quorumlog.initiator import TOKEN_VARIABLE
from quorumlog_cli.cluster.disk import scratch_directory
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.ports import port_block
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.demo.saga import TIMEOUT_S, Service, order
from quorumlog_cli.tx.client import CoordinatorClient, RequestError, UnknownTransaction
from quorumlog_cli.tx.rendering import has_ended
from quorumlog_cli.ui.commands import command_line
from quorumlog_cli.ui.language import Text
from quorumlog_cli.ui.states import Json

REQUEST_TIMEOUT_S: Final = 3.0

_first_port: Final = cache(port_block)


class GuidedSaga:
    """Runs one order at a time. Methods raise ClusterError, RequestError and TransactionError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = asyncio.Lock()
        self._running = AsyncExitStack()
        self._gid = ""
        self._services: list[Service] = []
        self._is_abandoned = False

    async def begin(self) -> Json:
        """Order three apples while the wallet is down. Return when the order is half done."""
        async with self._lock:
            self._is_abandoned = False
            await self.close()
            await asyncio.to_thread(self._check_access)
            directory = self._running.enter_context(scratch_directory())
            stock = Service(directory, "stock", 10, _first_port())
            wallet = Service(directory, "wallet", 10, _first_port() + 1)
            await self._running.enter_async_context(stock.running())
            self._gid, self._services = f"order-{secrets.token_hex(3)}", [stock, wallet]
            async with Coordinator(self._urls()) as coordinator:
                await coordinator.submit(order(self._gid, stock, wallet, apples=3))

            async def has_failures() -> bool:
                return _failures(await self._transaction()) > 0

            await self._wait_until(has_failures, Text("the wallet is called", "调用钱包服务"))
            return await self.state()

    async def state(self) -> Json:
        """Return the order, the services' balances, and the node that made the last call."""
        self._check_order()
        stock, wallet = self._services
        transaction = await self._transaction()
        return {
            "gid": self._gid,
            "has_succeeded": transaction["status"] == "succeed",
            "executor": transaction["timeline"][-1]["node"],
            "apples": stock.amount(),
            "euros": wallet.amount(),
            "command": command_line(self._cluster, ["ctl", "tx", "show", self._gid]),
        }

    async def finish(self) -> Json:
        """Start the wallet, and wait for the order to finish. The backoff grew while the user was reading,
        so each failed call is retried immediately."""
        async with self._lock:
            self._check_order()
            retried = 0

            async def is_finished() -> bool:
                nonlocal retried
                transaction = await self._transaction()
                if not has_ended(transaction) and _failures(transaction) != retried:
                    with suppress(RequestError):  # either it just finished, or the next poll retries
                        await asyncio.to_thread(
                            self._client().intervene, self._gid, "retry", "the wallet is back"
                        )
                        retried = _failures(transaction)
                return has_ended(transaction)

            async with self._services[1].running():
                await self._wait_until(is_finished, Text("the order is finished", "订单完成"))
            state, self._gid = await self.state(), ""
            await self.close()
            return state

    def abandon(self) -> None:
        """Make a pending `begin` or `finish` stop waiting."""
        self._is_abandoned = True

    async def close(self) -> None:
        """Stop the services, and any unfinished order, which would otherwise call them forever."""
        if gid := self._gid:
            self._gid = ""
            with suppress(RequestError):  # without a majority, it remains in `tx list`
                await asyncio.to_thread(self._client().intervene, gid, "stop", "its scenario was abandoned")
        await self._running.aclose()

    async def _wait_until(self, condition: Callable[[], Awaitable[bool]], what: Text) -> None:
        async def is_done() -> bool:
            return self._is_abandoned or await condition()

        try:
            await wait_until(is_done, what, TIMEOUT_S)
        except ClusterError as error:
            raise ClusterError(Text(str(error), f"等待{what.chinese}超时")) from None
        if self._is_abandoned:
            raise ClusterError(Text("the scenario has ended", "场景已经结束"))

    def _check_order(self) -> None:
        if not self._gid:
            raise ClusterError(Text("no order is in progress", "没有进行中的订单"))

    def _check_access(self) -> None:
        """Raise ClusterError if this process is not authorized to track an order."""
        try:
            self._client().transaction("order")
        except RequestError as error:
            if error.exit_status is Exit.REFUSED and not isinstance(error, UnknownTransaction):
                text = Text(
                    f"this saga needs a token with the operate role: set {TOKEN_VARIABLE} before the live "
                    f"view starts. The coordinator has {error}",
                    f"这个 saga 需要角色为 operate 的令牌，请在启动实时视图前设置 {TOKEN_VARIABLE}",
                )
                raise ClusterError(text) from None

    async def _transaction(self) -> Mapping[str, Any]:
        return await asyncio.to_thread(self._client().transaction, self._gid)

    def _urls(self) -> str:
        nodes = sorted(self._cluster.nodes, key=lambda node: node.state != "running")
        return ",".join(node.coordinator_url for node in nodes)

    def _client(self) -> CoordinatorClient:
        token = plain(os.environ.get(TOKEN_VARIABLE, ""))
        return CoordinatorClient(self._urls(), token=token, timeout_s=REQUEST_TIMEOUT_S)


def _failures(transaction: Mapping[str, Any]) -> int:
    return sum(call["failures"] for call in transaction["calls"])
