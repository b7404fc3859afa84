"""The shop of `demo saga`, step by step: its two services run in this process, for the guided scenario."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from functools import cache
from typing import Any, Final

from kvstore.text.words import plain
from quorumlog import Coordinator
from quorumlog.initiator import TOKEN_VARIABLE
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.ports import port_block
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.cluster.scratch import scratch_directory
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.demo.saga import TIMEOUT_S, Service, order
from quorumlog_cli.tx.client import AskError, CoordinatorClient, UnknownTransaction
from quorumlog_cli.tx.story import is_over
from quorumlog_cli.ui.commands import command_line
from quorumlog_cli.ui.states import Json

ASK_TIMEOUT_S: Final = 3.0

_first_port: Final = cache(port_block)


class GuidedSaga:
    """One order at a time. The methods raise ClusterError, AskError and TransactionError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = asyncio.Lock()
        self._running = AsyncExitStack()
        self._gid = ""
        self._services: list[Service] = []

    async def begin(self) -> Json:
        """Order three apples while the wallet is down. Return when the order is half done."""
        async with self._lock:
            await self.close()
            await asyncio.to_thread(self._check_access)
            directory = self._running.enter_context(scratch_directory())
            stock = Service(directory, "stock", 10, _first_port())
            wallet = Service(directory, "wallet", 10, _first_port() + 1)
            await self._running.enter_async_context(stock.running())
            self._gid, self._services = f"order-{secrets.token_hex(3)}", [stock, wallet]
            async with Coordinator(self._urls()) as coordinator:
                await coordinator.submit(order(self._gid, stock, wallet, apples=3))

            async def has_failed() -> bool:
                return any(call["failures"] for call in (await self._found())["calls"])

            await wait_until(has_failed, "the wallet is called", TIMEOUT_S)
            return await self._state()

    async def finish(self) -> Json:
        """Start the wallet, and return when the order has ended."""
        async with self._lock:
            if not self._gid:
                raise ClusterError("no order is in progress")

            async def is_finished() -> bool:
                return is_over(await self._found())

            async with self._services[1].running():
                await wait_until(is_finished, "the order is finished", TIMEOUT_S)
            state, self._gid = await self._state(), ""
            await self.close()
            return state

    async def close(self) -> None:
        """End the services. An unfinished order is stopped, or the cluster would call them forever."""
        if gid := self._gid:
            self._gid = ""
            with suppress(AskError):  # without a majority it is left, and `tx list` shows it
                await asyncio.to_thread(self._client().intervene, gid, "stop", "its scenario was abandoned")
        await self._running.aclose()

    def _check_access(self) -> None:
        """Refuse to begin an order that this process could not follow."""
        try:
            self._client().transaction("order")
        except AskError as error:
            if error.exit_status is Exit.REFUSED and not isinstance(error, UnknownTransaction):
                raise ClusterError(
                    f"this saga needs a token with the role operate, in {TOKEN_VARIABLE} when the live view "
                    f"starts. The coordinator has {error}"
                ) from None

    async def _state(self) -> Json:
        stock, wallet = self._services
        return {
            "gid": self._gid,
            "executor": (await self._found())["timeline"][-1]["node"],
            "apples": stock.amount(),
            "euros": wallet.amount(),
            "command": command_line(self._cluster, ["ctl", "tx", "show", self._gid]),
        }

    async def _found(self) -> Mapping[str, Any]:
        return await asyncio.to_thread(self._client().transaction, self._gid)

    def _urls(self) -> str:
        nodes = sorted(self._cluster.nodes, key=lambda node: node.state != "running")
        return ",".join(node.coordinator_url for node in nodes)

    def _client(self) -> CoordinatorClient:
        token = plain(os.environ.get(TOKEN_VARIABLE, ""))
        return CoordinatorClient(self._urls(), token=token, timeout_s=ASK_TIMEOUT_S)
