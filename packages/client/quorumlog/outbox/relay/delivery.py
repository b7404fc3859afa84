"""Delivers a message through the transport for its URL: a broker, or HTTP with the coordinator's protocol."""

import asyncio
import json
import logging
import os
from collections.abc import Coroutine
from typing import Any, Final

from ..._protocol.answers import DATABASE_FAILURE, DATABASE_OUTAGE, UNCLEAR, UNCLEAR_ADVICE
from ..._protocol.headers import merged
from ..._protocol.redaction import redact, redact_url, secrets_of
from ..._protocol.signing import Secrets, configured_keys, signature_headers
from ..._protocol.trace_context import with_trace
from ..._protocol.unavailability import UNAVAILABLE_STATUSES
from ...http import HttpClient, Reply
from ...io import LoopIo
from ...nodes import error_message
from ...prefix_headers import Headers, PrefixHeaders
from ...tracing import resume_trace
from ..brokers import Brokers
from ..brokers.interface import Transport
from ..brokers.workflows import WorkflowRequests
from ..names import UNREADABLE_URL
from ..results import SUCCESS, AttemptResult, ResultKind, failed
from ..reversals import describe, reversal_headers
from ..table import ASKING, REVERSING, WAITING, Message, request_body
from .fairness import DELIVERIES_MAX

GRACE_S: Final = 2.0
"""How long a transport may exceed its own timeout, or take to close, before the relay abandons it."""

VARIABLE: Final = "QUORUMLOG_OUTBOX_HEADERS"

_JSON: Final = {"Content-Type": "application/json"}
_RESULT_KINDS: Final = {
    "SUCCESS": ResultKind.SUCCEEDED,
    "FAILURE": ResultKind.REFUSED,
    "ONGOING": ResultKind.ONGOING,
}

logger = logging.getLogger("quorumlog.outbox")


class Delivery:
    """The transports of one relay, each created on first use. Close it after use."""

    def __init__(self, timeout_s: float, brokers: Brokers, credentials: Credentials) -> None:
        self._timeout_s = timeout_s
        self._brokers = brokers
        self._credentials = credentials
        self._transports: dict[str, Transport] = {}
        self.has_workflow_transport = asyncio.Event()

    def workflow_requests(self) -> WorkflowRequests:
        transport = self._transport("workflow")
        assert isinstance(transport, WorkflowRequests)
        return transport

    def _transport(self, scheme: str) -> Transport:
        if scheme not in self._transports:
            broker = self._brokers.transport(scheme, self._timeout_s)
            self._transports[scheme] = broker or HttpCalls(self._timeout_s, self._credentials)
            if isinstance(broker, WorkflowRequests):
                self.has_workflow_transport.set()
        return self._transports[scheme]

    async def close(self) -> None:
        closing = (_run_isolated(transport.close(), GRACE_S) for transport in self._transports.values())
        await asyncio.gather(*closing, return_exceptions=True)

    async def deliver(self, message: Message) -> list[AttemptResult]:
        """Attempt a message and its successors, and return the results up to the first non-success.

        An exception fails only this message.
        """
        if message.url == UNREADABLE_URL:  # such a row is claimed only after an operator's `retry`
            return [failed(message.metadata.problem, was_sent=False)]
        try:
            resume_trace(message.trace)
            attempt = self._transport(message.url.partition("://")[0]).deliver_in_order(message)
            return await _run_isolated(attempt, self._timeout_s + GRACE_S)
        except Exception as error:
            return [failed(f"{redact_url(message.url)}: {type(error).__name__}: {redact(str(error))}")]


async def _run_isolated[Result](coroutine: Coroutine[Any, Any, Result], timeout_s: float) -> Result:
    """Run `coroutine` in its own task: a broker's client may ignore a cancellation or raise one itself."""
    task = asyncio.create_task(coroutine)
    try:
        await asyncio.wait([task], timeout=timeout_s)
    finally:
        is_late = task.cancel()
    if is_late:
        raise TimeoutError("no answer in time")
    if task.cancelled():
        raise ConnectionError("the connection was closed")
    return task.result()


class Credentials(PrefixHeaders):
    def __init__(self, headers: Headers | None, signing_secret: Secrets = None) -> None:
        """Read the credentials, by default from the environment. Raises ValueError without quoting them."""
        self.signing_keys = configured_keys(signing_secret)
        super().__init__(_from_environment() if headers is None else headers)


def _from_environment() -> Headers:
    try:
        headers: Headers = json.loads(os.environ.get(VARIABLE) or "{}")
    except ValueError:
        raise ValueError(f"{VARIABLE} is not valid JSON") from None
    return headers


class HttpCalls(Transport):
    """The transport for `http://` and `https://`. It also makes check-backs and calls compensations."""

    def __init__(self, timeout_s: float, credentials: Credentials) -> None:
        self._http = HttpClient(LoopIo(requests_max=DELIVERIES_MAX[0]))
        self._credentials = credentials
        self._timeout_s = timeout_s

    async def close(self) -> None:
        await self._http.close()

    async def deliver(self, message: Message) -> AttemptResult:
        method, url, branch_id, op = _next_request(message)
        if not url:
            missing = "check_back" if message.state == ASKING else "reverse"
            return failed(f"it needs `{missing}`, which its consumer no longer has", was_sent=False)
        params = {"gid": message.id, "trans_type": "msg", "branch_id": branch_id, "op": op}
        body = "" if method == "GET" else request_body(message)
        signature = signature_headers(self._credentials.signing_keys, method, url, params, body.encode())
        headers = with_trace(self._credentials.headers_for(url), message.trace)
        if message.state == REVERSING:
            headers = merged(headers, reversal_headers(message.metadata))
        reply = await self._http.request(
            method,
            url,
            timeout_s=self._timeout_s,
            params=params,
            headers=merged(merged(_JSON, headers), signature),
            body=body,
        )
        # An unclear response counts as a failure, since only a check-back can establish the outcome.
        kind = _RESULT_KINDS.get(reply.verdict, ResultKind.FAILED)
        if kind is ResultKind.SUCCEEDED and message.state == REVERSING:
            reason = describe(message.metadata)
            logger.info("message %s was reversed: %s", message.id, reason)
            return AttemptResult(kind, reason)
        if kind is ResultKind.SUCCEEDED:
            return SUCCESS
        status = f"HTTP {reply.status}: " if reply.status else ""
        detail = UNCLEAR_ADVICE if reply.verdict == UNCLEAR else error_message(reply)
        is_outage, is_down = not reply.was_sent, reply.status in UNAVAILABLE_STATUSES
        if reply.status == 503 and detail.startswith(DATABASE_FAILURE):
            # For a failure during the work, only a second attempt distinguishes an outage from a bad message.
            kind, is_outage = ResultKind.DEFERRED, message.is_new or detail.startswith(DATABASE_OUTAGE)
            is_down = is_outage
        elif is_down and _needs_participant_to_give_up(message, reply):
            kind = ResultKind.UNANSWERED
        text = redact(detail, secrets_of(self._credentials.headers_for(url), [url]))
        reason, is_outage = f"{redact_url(url)}: {status}{text}", is_outage and message.state == WAITING
        return AttemptResult(
            kind,
            reason,
            reply.was_sent,
            refusal=text,
            is_outage=is_outage,
            is_down=is_down,
            retry_after_s=reply.retry_after_s,
        )


def _needs_participant_to_give_up(message: Message, reply: Reply) -> bool:
    """Return whether giving a message up would take a check-back. After an outage, that would be answered
    just when the participant could take the message again."""
    may_have_arrived = reply.was_sent or bool(message.may_have_arrived)
    return message.state == WAITING and message.is_reversible and may_have_arrived


def _next_request(message: Message) -> tuple[str, str, str, str]:
    """Return the method, URL, branch id and operation of the next call for a message."""
    if message.state == ASKING:
        return "GET", message.check_back_url, *message.branch
    if message.state == REVERSING:
        return "POST", message.reverse_url, "02", "action"
    return "POST", message.url, *message.branch
