"""Delivers messages over HTTP, with the coordinator's protocol, so that a barrier deduplicates them."""

from __future__ import annotations

import logging
from typing import Final

from ..._protocol.answers import DATABASE_FAILURE, DATABASE_OUTAGE, UNCLEAR, UNCLEAR_ADVICE
from ..._protocol.headers import merged
from ..._protocol.redaction import redact, redact_url, secrets_of
from ..._protocol.signing import signature_headers
from ..._protocol.trace_context import with_trace
from ...http import HttpClient
from ...io import LoopIo
from ...nodes import message_of
from ..brokers.interface import Transport
from ..payloads import as_sent
from ..results import SUCCESS, AttemptResult, Verdict, failed
from ..reversals import describe, reversal_headers
from ..table import ASKING, REVERSING, WAITING, Message
from .credentials import Credentials
from .fairness import DELIVERIES_MAX

_JSON: Final = {"Content-Type": "application/json"}
_VERDICTS: Final = {"SUCCESS": Verdict.SUCCEEDED, "FAILURE": Verdict.REFUSED, "ONGOING": Verdict.DEFERRED}

logger = logging.getLogger("quorumlog.outbox")


class Calls(Transport):
    """The transport for `http://` and `https://`. It also makes check-backs and calls compensations."""

    def __init__(self, timeout_s: float, credentials: Credentials) -> None:
        self._http = HttpClient(LoopIo(requests_max=DELIVERIES_MAX[0]))
        self._credentials = credentials
        self._timeout_s = timeout_s

    async def close(self) -> None:
        await self._http.close()

    async def deliver(self, message: Message) -> AttemptResult:
        method, url, branch_id, op = _call(message)
        if not url:
            missing = "check_back" if message.state == ASKING else "reverse"
            return failed(f"it needs `{missing}`, which its consumer no longer has", was_sent=False)
        params = {"gid": message.id, "trans_type": "msg", "branch_id": branch_id, "op": op}
        body = "" if method == "GET" else as_sent(message)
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
        found = reply.verdict
        result = _VERDICTS.get(found, Verdict.FAILED)  # after an unclear answer, only a check-back decides
        if result is Verdict.SUCCEEDED and message.state == REVERSING:
            reason = describe(message.metadata)
            logger.info("message %s was reversed: %s", message.id, reason)
            return AttemptResult(result, reason)
        if result is Verdict.SUCCEEDED:
            return SUCCESS
        status = f"HTTP {reply.status}: " if reply.status else ""
        said = UNCLEAR_ADVICE if found == UNCLEAR else message_of(reply)
        is_outage = not reply.was_sent
        if reply.status == 503 and said.startswith(DATABASE_FAILURE):
            # During the work, only a second attempt tells an outage from an error of this message.
            result, is_outage = Verdict.DEFERRED, message.is_new or said.startswith(DATABASE_OUTAGE)
        text = redact(said, secrets_of(self._credentials.headers_for(url), [url]))
        reason, is_outage = f"{redact_url(url)}: {status}{text}", is_outage and message.state == WAITING
        return AttemptResult(result, reason, reply.was_sent, refusal=text, is_outage=is_outage)


def _call(message: Message) -> tuple[str, str, str, str]:
    """Return the method, URL, branch id and operation of the next call for a message."""
    if message.state == ASKING:
        return "GET", message.check_back_url, *message.branch
    if message.state == REVERSING:
        return "POST", message.reverse_url, "02", "action"
    return "POST", message.url, *message.branch
