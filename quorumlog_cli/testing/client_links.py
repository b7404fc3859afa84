"""Faults between the application and a node. A TCP proxy injects them, so they affect every client."""

import asyncio
from collections.abc import Callable
from typing import Literal

from quorumlog_cli.cluster.relay import Relay, Splice
from quorumlog_cli.testing.exchanges import Conversation, Exchange, Interceptor, Loss

type Mode = Literal["forward", "refuse", "hang"]


class ClientLink(Relay):
    """The proxy in front of one port of a node. All methods run on the cluster's event loop."""

    def __init__(
        self, port: int, target_port: int, on_loss: Callable[[], None], interceptor: Callable[[], Interceptor]
    ) -> None:
        super().__init__(target_port)
        self.port = port
        self._on_loss = on_loss
        self._interceptor = interceptor
        self._mode: Mode = "forward"
        self._is_node_up = False
        self._changed = asyncio.Condition()
        self._losses: list[Loss] = []
        self._conversations: dict[Splice, Conversation] = {}
        self._hung_splices: set[Splice] = set()
        """Connections that lost a response and stay open until the link heals."""

    async def __aexit__(self, *_: object) -> None:
        await self.stop_listening()
        await super().__aexit__()

    async def set_node_up(self, is_up: bool) -> None:
        """Set whether the node is up. While it is down, refuse connections, as its own port would."""
        self._is_node_up = is_up
        await self._update()

    async def set_mode(self, mode: Mode) -> None:
        self._mode = mode
        await self._update()

    async def lose(self, loss: Loss) -> None:
        self._losses.append(loss)

    async def heal(self) -> None:
        self._losses.clear()
        self._hung_splices.clear()
        await self.set_mode("forward")

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        await self._wait_for(lambda: self._mode != "hang")

    async def filter(self, splice: Splice, data: bytes, *, is_outward: bool) -> bytes:
        if splice not in self._conversations:
            self._conversations = {
                old: state for old, state in self._conversations.items() if old in self.splices
            }
            self._conversations[splice] = Conversation(splice, self._target[1])
        conversation = self._conversations[splice]
        if self._mode == "refuse" or splice.is_aborted:
            conversation.reset()
        self._losses = [loss for loss in self._losses if loss.repeats or not loss.happened.is_set()]
        if is_outward:
            return await self._handle_requests(conversation, data)
        await self._handle_responses(conversation, data)
        return data

    async def _handle_responses(self, conversation: Conversation, data: bytes) -> None:
        started, completed = conversation.connection.from_server(data)
        try:
            for sent in started:
                await self._before_response(Exchange(conversation, sent))
            for sent, response in completed:
                await self._interceptor().before_message(Exchange(conversation, sent), response)
        finally:
            for sent, response in completed:
                await self._interceptor().after_message(Exchange(conversation, sent), response)

    async def _handle_requests(self, conversation: Conversation, data: bytes) -> bytes:
        """Process bytes from a client, and return the bytes that are not held."""
        pieces = conversation.connection.from_client(data)
        for piece in pieces:
            for sent in piece.completed:
                conversation.losses[sent] = [loss for loss in self._losses if loss.matches(sent)]
                await self._interceptor().before_request(Exchange(conversation, sent))
        # Do not await below: a held request could be released, and be sent before its own headers.
        forwarded = bytearray()
        for piece in pieces:
            held = None if piece.stream is None else conversation.held.get(piece.stream)
            (forwarded if held is None else held).extend(piece.data)
        return bytes(forwarded)

    async def _before_response(self, exchange: Exchange) -> None:
        await self._interceptor().before_response(exchange)
        matching = exchange.conversation.losses.get(exchange.sent, ())
        if loss := next((loss for loss in matching if loss in self._losses), None):
            if not loss.happened.is_set():
                self._on_loss()
            loss.happened.set()
            if loss.hangs:
                splice = exchange.conversation.splice
                self._hung_splices.add(splice)
                await self._wait_for(lambda: splice not in self._hung_splices)
            exchange.conversation.reset()

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        async with self._changed:
            await self._changed.wait_for(condition)

    async def _update(self) -> None:
        async with self._changed:
            if self._mode == "refuse" or not self._is_node_up:
                await self.stop_listening()
                self.abort()
            elif self._server is None:
                await self.listen()
            self._changed.notify_all()
