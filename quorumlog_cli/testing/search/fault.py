"""The base class of faults that last for some time."""

from abc import ABC, abstractmethod

from quorumlog_cli.testing.exchanges import Exchange
from quorumlog_cli.testing.requests import Call, Forward, Reply
from quorumlog_cli.testing.responses import Response


class Fault(ABC):
    """A fault in progress. It sees the traffic of all clients and services, as an `Interceptor` does."""

    remark: str | None = None
    """A note for the summary, if the fault had less effect than its name suggests."""
    skip_reason: str | None = None
    """If set, the case counts as skipped for this reason, because a passing run would prove nothing."""
    delay_s = 0.0
    """For a slow call, the delay until its caller got a result, or 0 if it got none."""

    @abstractmethod
    async def run(self) -> None:
        """Run until the fault ends. This is cancelled if the test function returns first."""

    def begin_checks(self) -> None:
        """Called when the test enters `without_faults`, which waits for the fault to end."""
        return

    async def before_request(self, exchange: Exchange) -> None:
        return

    async def after_message(self, response: Response) -> None:
        return

    async def call(self, call: Call, forward: Forward) -> Reply:
        return await forward()
