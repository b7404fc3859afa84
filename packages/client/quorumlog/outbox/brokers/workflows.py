"""Outbox transports that deliver to the coordinator: `workflow://start`, `workflow://message` and `topic://NAME`.

For workflows, the payload is the body of a request to the coordinator. The address and credentials come from
the relay, not from the outbox row. A restore from a backup can lose delivered requests, so the relay resends
them. The coordinator may then put the workflow on *hold*, which blocks it until an operator releases it.

A topic fans out to all its subscribers. A message counts as delivered once all of them have processed it, so
each subscriber receives a key's messages in order.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final, NamedTuple

from ..._protocol import holds
from ..._protocol.starts import WITH_FINGERPRINT
from ...errors import TransactionError, Unavailable
from ...initiator import Coordinator, create_client
from ...io import LoopIo
from ...nodes import error_message, parse_body
from ...tls import TlsFiles
from ..destinations import TopicMessage
from ..results import SUCCESS, AttemptResult, deferred, failed
from ..table import Message
from .interface import Transport

SCHEME: Final = "workflow://"
START_URL: Final = f"{SCHEME}start"
START_WITH_FINGERPRINT_URL: Final = f"{SCHEME}{WITH_FINGERPRINT}"
MESSAGE_URL: Final = f"{SCHEME}message"

_PATHS: Final = {
    START_URL: ("/v1/workflows/start", holds.RESEND_START_PATH),
    START_WITH_FINGERPRINT_URL: (f"/v1/workflows/{WITH_FINGERPRINT}", holds.RESEND_START_PATH),
    MESSAGE_URL: ("/v1/workflows/message", holds.RESEND_MESSAGE_PATH),
}
"""The request path for each URL: the normal path, and the path for resending after a restore."""
_RESENT: Final = "/resent/"


class Restore(NamedTuple):
    """The cluster's most recent restore from a backup. Times are Unix times, adjusted to the local clock."""

    id: int
    """The restore id, or 0 if there was no restore."""
    resumed_at_s: float
    """When the coordinator resumed work after the restore."""
    loss_start_s: float
    """The start of the period in which deliveries may have been lost, or 0 if it is unknown."""


def resent_url(url: str, restore: Restore) -> str:
    """Return `url` marked as resent after `restore`. Older relays without hold support reject such URLs."""
    return f"{url.partition(_RESENT)[0]}{_RESENT}{restore.id}"


class WorkflowRequests(Transport):
    """The transport for `workflow://`."""

    def __init__(self, urls: str | None, token: str | None, tls: TlsFiles, timeout_s: float) -> None:
        self._nodes = create_client(LoopIo(), urls, token, timeout_s, tls)
        self.known_restore = 0
        """The id of the last restore for which `Resender` has requeued the lost messages."""
        self._has_new_restore = asyncio.Event()

    async def close(self) -> None:
        await self._nodes.close()

    async def deliver(self, message: Message) -> AttemptResult:
        """Send the request, which is idempotent. It is delivered once its write satisfies the ack policy."""
        url, is_resent, _ = message.url.partition(_RESENT)
        if url not in _PATHS:
            return failed(f"{message.url}: unsupported request type; upgrade the relay")
        path = f"{_PATHS[url][bool(is_resent)]}?{holds.RESTORED_PARAMETER}={self.known_restore}"
        try:
            reply = await self._nodes.call_native_api(path, message.payload, trace=message.trace)
        except TransactionError as error:
            return failed(f"{message.url}: {error}", is_down=True)
        if reply.status == 409 and error_message(reply) == holds.UNKNOWN_RESTORE:
            self._has_new_restore.set()
            return deferred("")
        if reply.status != 200:
            return failed(f"{message.url}: HTTP {reply.status}: {error_message(reply)}")
        if not isinstance(parse_body(reply), dict):
            return failed(f"{message.url}: the response is not from a coordinator")
        return SUCCESS

    async def last_restore(self) -> Restore:
        """Fetch the most recent restore. Raises TransactionError if the coordinator does not respond, or
        ConnectionError if it rejects the request."""
        self._has_new_restore.clear()
        reply = await self._nodes.call_native_api(holds.RESTORE_PATH, "{}")
        if reply.status != 200:
            raise ConnectionError(f"HTTP {reply.status}: {error_message(reply)}")
        fields = parse_body(reply)
        restored, since = fields["restored_unix_s"], fields["lost_since_unix_s"]
        skew_s = time.time() - fields["now_unix_s"]
        return Restore(restored, restored + skew_s, since and since + skew_s)

    async def wait_for_restore(self, timeout_s: float) -> None:
        """Wait until a delivery reveals a new restore, or until the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_new_restore.wait()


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
