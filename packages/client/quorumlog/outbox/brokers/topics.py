"""Delivers messages to the coordinator's topics, which fan out to all subscribers: `topic://orders`.

A message counts as delivered once all subscribers have processed it. So each subscriber gets the messages of
a key in order.
"""

from __future__ import annotations

from ...errors import TransactionError, Unavailable
from ...initiator import Coordinator
from ...tls import TlsFiles
from ..destinations import TopicMessage
from ..results import SUCCESS, AttemptResult, failed
from ..table import Message
from .interface import Transport


class Topics(Transport):
    """The transport for `topic://`."""

    def __init__(self, urls: str | None, token: str | None, tls: TlsFiles, timeout_s: float) -> None:
        self._coordinator = Coordinator(urls, token=token, timeout_s=timeout_s, **tls._asdict())

    async def close(self) -> None:
        await self._coordinator.close()

    async def deliver(self, message: Message) -> AttemptResult:
        """Submit the message and wait for it. A retry has the same id, so it only polls the coordinator."""
        try:
            await self._coordinator.run(TopicMessage(message.id, message.url, message.payload))
        except TransactionError as error:
            return failed(str(error), was_sent=not isinstance(error, Unavailable))
        return SUCCESS
