"""The base class of faults that last for some time."""

from __future__ import annotations

from abc import ABC, abstractmethod

from quorumlog_cli.testing.exchanges import Exchange
from quorumlog_cli.testing.requests import Call, Forward, Reply
from quorumlog_cli.testing.responses import Response


class Fault(ABC):
    """A fault in progress. It sees the traffic of all clients and services, as an `Interceptor` does."""

    remark: str | None = None
    """For the summary: why the fault has had less effect than its name suggests."""
    omission: str | None = None
    """Why a test that passes has not withstood the fault."""
    delay_s = 0.0
    """Of a slow call: how much later its caller got a result. 0 if it got none."""

    @abstractmethod
    async def run(self) -> None:
        """Return when the fault is over. This is cancelled if the test function ends first."""

    def begin_checks(self) -> None:
        """Record that the test waits for the end of the fault, to enter `without_faults`."""
        return

    async def before_request(self, exchange: Exchange) -> None:
        return

    async def after_message(self, response: Response) -> None:
        return

    async def call(self, call: Call, forward: Forward) -> Reply:
        return await forward()
