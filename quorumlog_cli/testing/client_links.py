"""Faults between the application and a node. A TCP proxy injects them, so they affect every client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Literal, TypeAlias
from weakref import WeakKeyDictionary

from quorumlog_cli.cluster.relay import Relay, Splice
from quorumlog_cli.testing.responses import Loss, ResponseMatcher

Mode: TypeAlias = Literal["forward", "refuse", "hang"]


class ClientLink(Relay):
    """The proxy in front of one port of a node. All methods run on the cluster's event loop."""

    def __init__(self, port: int, target_port: int, on_loss: Callable[[], None]) -> None:
        super().__init__(target_port)
        self.port = port
        self._on_loss = on_loss
        self._mode: Mode = "forward"
        self._is_node_up = False
        self._changed = asyncio.Condition()
        self._losses: list[Loss] = []
        self._matchers: WeakKeyDictionary[Splice, ResponseMatcher] = WeakKeyDictionary()
        self._silenced: set[Splice] = set()
        """The connections that have lost a response, and stay open until the link heals."""

    async def __aexit__(self, *_: object) -> None:
        await self.stop_listening()
        await super().__aexit__()

    async def set_node_up(self, is_up: bool) -> None:
        """While the node is down, refuse connections, as its own port does."""
        self._is_node_up = is_up
        await self._update()

    async def set_mode(self, mode: Mode) -> None:
        self._mode = mode
        await self._update()

    async def lose(self, loss: Loss) -> None:
        self._losses.append(loss)

    async def heal(self) -> None:
        self._losses.clear()
        self._silenced.clear()
        await self.set_mode("forward")

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        await self._wait_for(lambda: self._mode != "hang")
        if self._mode == "refuse" or splice.is_torn:
            _reset(splice)
        self._losses = [loss for loss in self._losses if loss.repeats or not loss.happened.is_set()]
        matcher = self._matchers.setdefault(splice, ResponseMatcher())
        if is_outward:
            matcher.request(data, self._losses)
        elif loss := next((loss for loss in matcher.response(data) if loss in self._losses), None):
            if not loss.happened.is_set():
                self._on_loss()
            loss.happened.set()
            if loss.hangs:
                self._silenced.add(splice)
                await self._wait_for(lambda: splice not in self._silenced)
            _reset(splice)

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        async with self._changed:
            await self._changed.wait_for(condition)

    async def _update(self) -> None:
        async with self._changed:
            if self._mode == "refuse" or not self._is_node_up:
                await self.stop_listening()
                self.tear()
            elif self._server is None:
                await self.listen()
            self._changed.notify_all()


def _reset(splice: Splice) -> None:
    splice.tear()
    raise ConnectionResetError
