"""What the faults that last for some time have in common."""

from __future__ import annotations

from abc import ABC, abstractmethod

from quorumlog_cli.testing.exchanges import Exchange
from quorumlog_cli.testing.responses import Response


class Fault(ABC):
    """A fault that holds a request. It sees the traffic of all clients, as an `Interceptor` does."""

    remark = ""
    """For the summary: why the fault has had less effect than its name suggests."""

    @abstractmethod
    async def run(self) -> None:
        """Return when the fault is over. This is cancelled if the test function ends first."""

    @abstractmethod
    async def before_request(self, exchange: Exchange) -> None: ...

    @abstractmethod
    async def after_message(self, response: Response) -> None: ...
