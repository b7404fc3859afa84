"""The "slow request" and "abandoned write" faults, which hold a request until its client gives up.

A client has given up when its call is cancelled, has passed its deadline, or has lost its connection.

    when                                  a slow request is   an abandoned write is
    another write changes its keys        delivered           delivered, if the client has given up
    the client gives up                   delivered           dropped `GRACE_S` later
    the client has waited for `hold_s`    delivered           delivered

An application thus sees every outcome of a timeout: applied, not applied, and applied after its retry.
"""

import asyncio
import time

from quorumlog_cli.cluster.temporary import POLL_S
from quorumlog_cli.testing.exchanges import Exchange
from quorumlog_cli.testing.responses import Response
from quorumlog_cli.testing.search.cases import GRACE_S
from quorumlog_cli.testing.search.fault import Fault
from quorumlog_cli.testing.search.timeline import Timeline


class SlowRequest(Fault):
    def __init__(self, exchange: Exchange, hold_s: float, timeline: Timeline) -> None:
        self._exchange = exchange
        self._hold_s = hold_s
        self._timeline = timeline
        self._hedges: list[Exchange] = []
        self._is_held = True
        self._has_given_up = False
        self._delivering = asyncio.Lock()
        exchange.hold()

    async def run(self) -> None:
        end_s = time.monotonic() + self._hold_s
        try:
            while self._is_held and not self._check_given_up():
                if time.monotonic() <= end_s:
                    await asyncio.sleep(POLL_S)
                else:
                    self.remark = (
                        f"caused no timeout, since the client waited for over {self._hold_s:g} s (hold_s)"
                    )
                    await self._deliver()
            await self._finish()
        except asyncio.CancelledError:
            if self._is_held:
                self._timeline.note(f"the test ends without a response to the held {self._exchange.request}")
            raise
        finally:
            if self._stop_holding():
                self._exchange.release()

    async def before_request(self, exchange: Exchange) -> None:
        held = self._exchange
        if held.request.written_keys:
            if self._check_given_up():  # the write must arrive before the client reacts to its timeout
                await self._deliver()
        elif self._is_held and not self._check_given_up() and exchange.request == held.request:
            if exchange.conversation.node_port != held.conversation.node_port:
                exchange.hold()  # hold hedged reads too, or the client would never time out
                self._hedges.append(exchange)

    async def after_message(self, response: Response) -> None:
        keys = self._exchange.request.keys
        if self._is_held and any(held.overlaps(other) for other in response.written_keys for held in keys):
            await self._deliver()

    def _check_given_up(self) -> bool:
        if self._is_held and not self._has_given_up and not self._exchange.is_awaited:
            self._has_given_up = True
            self._timeline.note(f"the held {self._exchange.request} times out, or its client leaves")
        return self._has_given_up

    async def _finish(self) -> None:
        await self._deliver()

    async def _deliver(self) -> None:
        """Deliver the request if it is still held, or wait for a delivery in progress."""
        async with self._delivering:
            if self._stop_holding():
                self._timeline.arrival(self._exchange, await self._exchange.deliver())

    def _stop_holding(self) -> bool:
        """Stop holding the request and its hedges. Return whether it was still held."""
        was_held, self._is_held = self._is_held, False
        while self._hedges:
            self._hedges.pop().release()
        return was_held


class AbandonedWrite(SlowRequest):
    async def before_request(self, exchange: Exchange) -> None:
        self._check_given_up()

    async def after_message(self, response: Response) -> None:
        if self._check_given_up():
            await super().after_message(response)

    async def _finish(self) -> None:
        if self._is_held:
            await asyncio.sleep(GRACE_S)
        async with self._delivering:
            if self._is_held:
                self._timeline.note(f"the held {self._exchange.request} is lost")
