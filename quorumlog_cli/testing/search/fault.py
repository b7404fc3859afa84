"""The base class of faults that last for some time."""

from __future__ import annotations

from abc import ABC, abstractmethod

from quorumlog_cli.testing.exchanges import Exchange
from quorumlog_cli.testing.requests import Call, Forward, Reply
from quorumlog_cli.testing.responses import Response


class Fault(ABC):
    """A fault in progress. It sees the traffic of all clients and services, as an `Interceptor` does."""

    remark: str | None = None
    """A note for the summary, if the fault had less effect than its name suggests."""
    skip_reason: str | None = None
    """The reason, if any, why a passing run does not show that the test withstands the fault."""
    delay_s = 0.0
    """For a slow call, the delay until its caller got a result, or 0 if it got none."""

    @abstractmethod
    async def run(self) -> None:
        """Run until the fault ends. This is cancelled if the test function returns first."""

    def begin_checks(self) -> None:
        """Record that the test is waiting for the fault to end, in order to enter `without_faults`."""
        return

    async def before_request(self, exchange: Exchange) -> None:
        return

    async def after_message(self, response: Response) -> None:
        return

    async def call(self, call: Call, forward: Forward) -> Reply:
        return await forward()
