"""HTTP requests and responses, as handlers see them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from coordinator.api.fields import Fields
from coordinator.api.patience import Patience
from coordinator.errors import CoordinatorError, Denied
from coordinator.scope import UNBOUND, Scope
from ngrpc.http_server import messages as http_messages
from ngrpc.http_server.messages import JSON as JSON
from ngrpc.http_server.messages import Response as Response


@dataclass(slots=True, eq=False)
class Request(http_messages.Request):
    path_params: Mapping[str, str] = field(default_factory=dict)
    """The values of the {NAME} segments of the route's path."""
    caller: str = ""
    """The name of the authenticated sender (`Access.admit`)."""
    scope: Scope = UNBOUND
    """What the sender's token is bound to."""
    has_token: bool = False
    """Whether `caller` is the name of a token, and not an address."""
    denial: Denied | None = None
    """For the audit log: a refusal that the handler reports in the body, under the status 200."""
    failure: CoordinatorError | None = None
    """For gRPC, which has statuses of its own: the error that the response reports."""
    patience: Patience | None = None
    """For gRPC, whose clients wait as long as it takes. None if the client may time out after seconds."""
    fields: Fields | None = None
    """The body, once it has been parsed."""
    withdraw: Callable[[], Awaitable[bool]] | None = None
    """Set by a handler whose write can be taken back if the ack policy is unmet. Returns whether it was."""


Handler: TypeAlias = Callable[[Request], Awaitable[Response]]
"""Answers a request. Raises CoordinatorError."""
