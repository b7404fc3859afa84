"""Faults injected into calls to participants: "lost response", "late action", "lost action" and "slow call".

The caller gets the error that a gateway would send, and decides what happens next: the search never forges a
call or rolls back a transaction (ADR 0052).
"""

import asyncio
import time
from functools import partial
from http import HTTPStatus
from typing import Final

from quorumlog._protocol.answers import verdict
from quorumlog_cli.cluster.temporary import POLL_S
from quorumlog_cli.testing.requests import Call, Forward, Reply
from quorumlog_cli.testing.search.cases import ENDED_TOO_SOON, GRACE_S
from quorumlog_cli.testing.search.fault import Fault
from quorumlog_cli.testing.search.timeline import Timeline

_INJECTED: Final = b"injected by the search for faults"


class CallFault(Fault):
    """Fails one call, and delays the test's checks by up to `limit_s` while the transaction recovers.

    The wait ends once the service has answered another call for that branch, and the transaction has then
    made no calls for `GRACE_S`.
    """

    def __init__(self, call: Call, timeline: Timeline, limit_s: float) -> None:
        self._call = call
        self._timeline = timeline
        self._end_s = time.monotonic() + limit_s
        self._is_checking = asyncio.Event()
        self._has_ended = False
        self._has_follow_up = False
        self._in_flight = 0
        self._last_reply_s = 0.0
        self.skip_reason = ENDED_TOO_SOON

    def begin_checks(self) -> None:
        self._is_checking.set()

    async def run(self) -> None:
        try:
            await self._is_checking.wait()
            while (now_s := time.monotonic()) < self._end_s:
                if self._has_follow_up and not self._in_flight and now_s >= self._last_reply_s + GRACE_S:
                    break
                await asyncio.sleep(POLL_S)
            self.skip_reason = None
        finally:
            self._has_ended = True

    async def call(self, call: Call, forward: Forward) -> Reply:
        if self._has_ended or call.gid != self._call.gid:
            return await forward()
        self._in_flight += 1
        try:
            if call is self._call:
                return await self._fail(forward)
            return await (self._follow_up(call, forward) if call.branch == self._call.branch else forward())
        finally:
            self._in_flight -= 1
            self._last_reply_s = time.monotonic()

    async def _fail(self, forward: Forward) -> Reply:
        """Handle the call at which the fault is injected. By default, drop it."""
        return self._error(f"the {self._call} is lost", HTTPStatus.GATEWAY_TIMEOUT)

    async def _follow_up(self, call: Call, forward: Forward) -> Reply:
        """Handle a later call for the failed call's branch: a retry, a check-back or a compensation."""
        self._has_follow_up, self.skip_reason = True, None
        return await forward()

    def _error(self, description: str, status: HTTPStatus) -> Reply:
        self._timeline.note(f"{description}, and the caller gets HTTP status {status}")
        return Reply(status, _INJECTED)


class LostReply(CallFault):
    remark: str | None = "lost the response to a call that was not retried within half of timeout_s"

    async def _fail(self, forward: Forward) -> Reply:
        await forward()
        return self._error("the response is lost", HTTPStatus.BAD_GATEWAY)

    async def _follow_up(self, call: Call, forward: Forward) -> Reply:
        self.remark = None
        return await super()._follow_up(call, forward)


class LostAction(CallFault):
    remark: str | None = (
        "held an action that was never compensated: let its caller give up sooner, or raise hold_s"
    )

    def __init__(self, call: Call, timeline: Timeline, limit_s: float, hold_s: float) -> None:
        """Drop the call, and keep dropping its retries for `hold_s`, so that the caller gives up."""
        super().__init__(call, timeline, limit_s)
        self._drop_retries_until_s = time.monotonic() + hold_s

    async def _follow_up(self, call: Call, forward: Forward) -> Reply:
        if call.op == self._call.op and time.monotonic() < self._drop_retries_until_s:
            return self._error("its retry is lost", HTTPStatus.GATEWAY_TIMEOUT)
        if call.compensates(self._call):
            self.remark = None
        return await super()._follow_up(call, forward)


class LateAction(LostAction):
    """Holds an action, and delivers it after its compensation has run. The compensation's reply is withheld
    until then, so that the transaction cannot end first."""

    _held: Forward | None = None

    async def _fail(self, forward: Forward) -> Reply:
        self._held = forward
        return self._error(f"the {self._call} is held", HTTPStatus.GATEWAY_TIMEOUT)

    async def _follow_up(self, call: Call, forward: Forward) -> Reply:
        reply = await super()._follow_up(call, forward)
        if self._held is not None and call.compensates(self._call) and not self._has_ended:
            deliver, self._held = self._held, None
            self._timeline.note(f"the held {self._call} arrives")
            await deliver()
        return reply


class SlowCall(CallFault):
    """Holds a call while other calls overtake it, then delivers it concurrently with its retry."""

    _held: Forward | None = None

    async def _fail(self, forward: Forward) -> Reply:
        self._held, self._held_at_s = forward, time.monotonic()
        return self._error(f"the {self._call} is held", HTTPStatus.GATEWAY_TIMEOUT)

    async def _follow_up(self, call: Call, forward: Forward) -> Reply:
        if not call.repeats(self._call):
            return await super()._follow_up(call, forward)
        attempts = [forward]
        if self._held is not None:
            self._timeline.note(f"the held {self._call} arrives together with its retry")
            attempts, self._held = [self._held, forward], None
        *_, reply = await asyncio.gather(*(attempt() for attempt in attempts))
        # A service may reject a duplicate while it is handling the original. Another retry then follows.
        if verdict(reply.status, reply.body.decode(errors="replace")) in ("SUCCESS", "FAILURE"):
            self._has_follow_up, self.skip_reason = True, None
            self.delay_s = time.monotonic() - self._held_at_s
        return reply


class CallsInOrder(CallFault):
    """The control run for a slow call. It causes the same delay, but neither reorders nor overlaps calls.

    The call is dropped, and its retry is delayed by `delay_s` plus `GRACE_S`. The other calls follow one at a
    time. If the test fails in this run too, it merely does not wait long enough.
    """

    def __init__(self, call: Call, timeline: Timeline, limit_s: float, delay_s: float) -> None:
        super().__init__(call, timeline, limit_s)
        self._due_s = time.monotonic() + delay_s + GRACE_S
        self._is_queue_open = asyncio.Event()
        self._queue = asyncio.Lock()

    async def call(self, call: Call, forward: Forward) -> Reply:
        return await (
            forward() if self._has_ended else super().call(call, partial(self._enqueue, call, forward))
        )

    async def _enqueue(self, call: Call, forward: Forward) -> Reply:
        if call.branch != self._call.branch:
            await self._is_queue_open.wait()
        async with self._queue:
            self._is_queue_open.set()
            await asyncio.sleep(self._due_s - time.monotonic())
            if self._has_ended:  # the service may belong to the next run by now
                return self._error(f"the {call} is lost", HTTPStatus.GATEWAY_TIMEOUT)
            return await forward()
