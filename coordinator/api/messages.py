"""HTTP requests and responses, as handlers see them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from coordinator.api.fields import Fields
from coordinator.errors import Denied
from coordinator.scope import UNBOUND, Scope

JSON: Final = "application/json"


@dataclass(slots=True, eq=False)
class Request:
    method: str
    path: str
    """The path as it was sent, still percent-encoded."""
    query: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    """Names are in lower case. If a header occurs more than once, this has the first value; those of
    the trace context are joined with commas."""
    remote: str = ""
    """The address of the client."""
    version: str = "1.1"
    """The version of HTTP."""
    path_params: Mapping[str, str] = field(default_factory=dict)
    """The values of the {NAME} segments of the route's path."""
    caller: str = ""
    """The name of the authenticated sender (`Access.admit`)."""
    body: bytes = b""
    scope: Scope = UNBOUND
    """What the sender's token is bound to."""
    has_token: bool = False
    """Whether `caller` is the name of a token, and not an address."""
    denial: Denied | None = None
    """For the audit log: a refusal that the handler reports in the body, under the status 200."""
    fields: Fields | None = None
    """The body, once it has been parsed."""
    is_tls: bool = False


@dataclass(frozen=True, slots=True)
class Response:
    body: bytes | AsyncGenerator[bytes]
    """A generator streams a large response. If it fails, the connection is aborted."""
    status: int = 200
    media_type: str = JSON
    headers: Mapping[str, str] = field(default_factory=dict)


Handler: TypeAlias = Callable[[Request], Awaitable[Response]]
"""Answers a request. Raises CoordinatorError."""
