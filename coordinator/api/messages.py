"""HTTP requests and responses, as handlers see them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from coordinator.api.fields import Fields
from coordinator.errors import CoordinatorError, Denied
from coordinator.scope import UNBOUND, Scope
from ngrpc.http_server import messages as http_messages
from ngrpc.http_server.messages import JSON as JSON
from ngrpc.http_server.messages import Response as Response


class WaitLimit:
    """Limits how long a request may wait for a result. The wait ends after `limit_s`, if set, or when `end`
    is called because the client disconnected or the server is stopping."""

    def __init__(self, limit_s: float | None = None) -> None:
        self._limit_s = limit_s
        self._has_ended = False
        self._timeout: asyncio.Timeout | None = None

    def end(self) -> None:
        if self._timeout is not None and not self._has_ended:
            self._timeout.reschedule(0)
        self._has_ended = True

    @asynccontextmanager
    async def cancel_scope(self) -> AsyncIterator[None]:
        """Cancel the block when the limit is reached, and continue after it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if self._has_ended else self._limit_s) as self._timeout:
                try:
                    yield
                finally:
                    self._timeout = None


@dataclass(slots=True, eq=False)
class Request(http_messages.Request):
    path_params: Mapping[str, str] = field(default_factory=dict)
    """The values of the {NAME} segments of the route's path."""
    caller: str = ""
    """The name of the authenticated sender (`Access.admit`)."""
    scope: Scope = UNBOUND
    """The service binding of the sender's token."""
    has_token: bool = False
    """Whether `caller` is the name of a token, and not an address."""
    denial: Denied | None = None
    """For the audit log: a refusal that the handler reports in the body, under the status 200."""
    failure: CoordinatorError | None = None
    """For gRPC, which has its own status codes: the error that the response reports."""
    wait_limit: WaitLimit | None = None
    """Set for gRPC, whose clients wait indefinitely. None if the client may time out within seconds."""
    fields: Fields | None = None
    """The parsed body."""
    withdraw: Callable[[], Awaitable[bool]] | None = None
    """Set by a handler whose write can be undone if the ack policy is unmet. Returns whether the undo
    succeeded."""


type Handler = Callable[[Request], Awaitable[Response]]
"""Answers a request. Raises CoordinatorError."""
