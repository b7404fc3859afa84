"""Chooses the transport of a message by the scheme of its URL: that of a broker, or `calls.py` for HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

from ..._protocol.redaction import redact, redact_url
from ...databases.base import Result
from ...tracing import resume_trace
from ..brokers import Brokers
from ..brokers.interface import Transport
from ..brokers.workflows import WorkflowRequests
from ..names import UNREADABLE_URL
from ..results import AttemptResult, failed
from ..table import Message
from .calls import Calls
from .credentials import Credentials

GRACE_S: Final = 2.0
"""How long a transport may exceed its own timeout, or take to close, before the relay abandons it."""


class Delivery:
    """The transports of one relay, each created on first use. Close it at the end."""

    def __init__(self, timeout_s: float, brokers: Brokers, credentials: Credentials) -> None:
        self._timeout_s = timeout_s
        self._brokers = brokers
        self._credentials = credentials
        self._transports: dict[str, Transport] = {}
        self.calls_workflows = asyncio.Event()
        """Set once it has the transport for `workflow://`."""

    def workflow_requests(self) -> WorkflowRequests:
        transport = self._transport("workflow")
        assert isinstance(transport, WorkflowRequests)
        return transport

    def _transport(self, scheme: str) -> Transport:
        if scheme not in self._transports:
            broker = self._brokers.transport(scheme, self._timeout_s)
            self._transports[scheme] = broker or Calls(self._timeout_s, self._credentials)
            if isinstance(broker, WorkflowRequests):
                self.calls_workflows.set()
        return self._transports[scheme]

    async def close(self) -> None:
        closing = (_isolated(each.close(), GRACE_S) for each in self._transports.values())
        await asyncio.gather(*closing, return_exceptions=True)

    async def deliver(self, message: Message) -> list[AttemptResult]:
        """Attempt a message and its successors, and return the results up to the first that is no success.

        An exception fails only this message.
        """
        if message.url == UNREADABLE_URL:  # it is due only after an operator's `retry`
            return [failed(message.metadata.problem, was_sent=False)]
        try:
            resume_trace(message.trace)
            attempt = self._transport(message.url.partition("://")[0]).deliver_in_order(message)
            return await _isolated(attempt, self._timeout_s + GRACE_S)
        except Exception as error:
            return [failed(f"{redact_url(message.url)}: {type(error).__name__}: {redact(str(error))}")]


async def _isolated(step: Coroutine[Any, Any, Result], timeout_s: float) -> Result:
    """Run `step` in its own task, since a broker's client may ignore a cancellation, or raise one itself."""
    task = asyncio.create_task(step)
    try:
        await asyncio.wait([task], timeout=timeout_s)
    finally:
        is_late = task.cancel()
    if is_late:
        raise TimeoutError("no answer in time")
    if task.cancelled():
        raise ConnectionError("the connection was closed")
    return task.result()
