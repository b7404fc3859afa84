"""Delivers starts of workflows, and messages to them: `workflow://start` and `workflow://message`.

The payload is the body of a request to the coordinator. A row has no address and no credential: those are the
relay's.
"""

from __future__ import annotations

from typing import Final

from ..._protocol.starts import WITH_FINGERPRINT
from ...errors import TransactionError
from ...initiator import nodes_at
from ...io import LoopIo
from ...nodes import content_of, message_of
from ...tls import TlsFiles
from ..results import SUCCESS, AttemptResult, failed
from ..table import Message
from .interface import Transport

START_URL: Final = "workflow://start"
START_WITH_FINGERPRINT_URL: Final = f"workflow://{WITH_FINGERPRINT}"
MESSAGE_URL: Final = "workflow://message"

_PATHS: Final = {
    START_URL: "/v1/workflows/start",
    START_WITH_FINGERPRINT_URL: f"/v1/workflows/{WITH_FINGERPRINT}",
    MESSAGE_URL: "/v1/workflows/message",
}


class WorkflowRequests(Transport):
    """The transport for `workflow://`."""

    def __init__(self, urls: str | None, token: str | None, tls: TlsFiles, timeout_s: float) -> None:
        self._nodes = nodes_at(LoopIo(), urls, token, timeout_s, tls)

    async def close(self) -> None:
        await self._nodes.close()

    async def deliver(self, message: Message) -> AttemptResult:
        """Send the request, which is idempotent. It is delivered once it is stored as the ack policy asks."""
        if message.url not in _PATHS:
            return failed(f"{message.url}: this relay does not know the request. Upgrade it")
        try:
            reply = await self._nodes.post_native(_PATHS[message.url], message.payload, trace=message.trace)
        except TransactionError as error:
            return failed(f"{message.url}: {error}")
        if reply.status != 200:
            return failed(f"{message.url}: HTTP {reply.status}: {message_of(reply)}")
        if not isinstance(content_of(reply), dict):
            return failed(f"{message.url}: the response does not come from a coordinator")
        return SUCCESS
