# Delivers messages to topics of the coordinator, which calls all subscribers: `topic://orders`.
#
# A message counts as delivered when all subscribers have done it. So the messages of a key stay in order for
# each of them.

from __future__ import annotations

import json

from ..errors import TransactionError, Unavailable
from ..initiator import Coordinator
from ..transactions import Message as Transaction
from .table import Message, Outcome


class Topics:
    def __init__(self, urls: str | None, timeout_s: float) -> None:
        self._coordinator = Coordinator(urls, timeout_s=timeout_s)

    async def close(self) -> None:
        await self._coordinator.close()

    async def deliver(self, message: Message) -> Outcome:
        # Submit the message, or learn how it gets on: the coordinator knows it by its id.
        transaction = Transaction(gid=message.id, check_back="")
        transaction.step(message.url, payload=json.loads(message.payload))
        try:
            await self._coordinator.run(transaction)
        except TransactionError as error:
            return Outcome("", str(error), was_sent=not isinstance(error, Unavailable))
        return Outcome("SUCCESS")
