# Calls consumers, as the coordinator calls participants. So the same barrier protects them.

from __future__ import annotations

from typing import Final

from ..answers import verdict
from ..http import HttpClient
from ..io import LoopIo
from ..nodes import message_of
from .table import ASKING, REVERSING, Message, Outcome

_JSON: Final = {"Content-Type": "application/json"}


class Calls:
    def __init__(self, timeout_s: float) -> None:
        self._http = HttpClient(LoopIo())
        self._timeout_s = timeout_s

    async def close(self) -> None:
        await self._http.close()

    async def deliver(self, message: Message) -> Outcome:
        method, url, branch_id, op = _call(message)
        reply = await self._http.request(
            method,
            url,
            timeout_s=self._timeout_s,
            params={"gid": message.id, "trans_type": "msg", "branch_id": branch_id, "op": op},
            headers=_JSON,
            body="" if method == "GET" else message.payload,
        )
        result = verdict(reply.status, reply.text)
        if result == "SUCCESS":
            return Outcome(result)
        status = f"HTTP {reply.status}: " if reply.status else ""
        return Outcome(result, f"{url}: {status}{message_of(reply)}", reply.was_sent)


def _call(message: Message) -> tuple[str, str, str, str]:
    # Return method, URL, branch and operation. They choose the row of the barrier, and whether a refusal is
    # final there: only if there is a reverse operation.
    if message.state == ASKING:
        return "GET", message.check_back, "00", "msg"
    if message.state == REVERSING:
        return "POST", message.reverse_url, "02", "action"
    if message.reverse_url:
        return "POST", message.url, "00", "msg"
    return "POST", message.url, "01", "action"
