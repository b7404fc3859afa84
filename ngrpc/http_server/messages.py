"""HTTP requests and responses, as handlers see them."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"


@dataclass(slots=True, eq=False)
class Request:
    method: str
    path: str
    """The path as it was sent, still percent-encoded."""
    query: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The first value of each header. Names are in lower case."""
    remote: str = ""
    """The address of the client."""
    version: str = "1.1"
    """The HTTP version."""
    is_tls: bool = False
    repeated_headers: Sequence[tuple[str, str]] = ()
    """Additional values of repeated headers."""
    body: bytes = b""

    def parameters(self) -> Mapping[str, Sequence[str]]:
        """Parse the query."""
        return parse_qs(self.query, keep_blank_values=True)


@dataclass(frozen=True, slots=True)
class Response:
    body: bytes | AsyncGenerator[bytes]
    """The body. A generator is streamed, one chunk per item, with proxy buffering disabled. If it fails, the
    connection is aborted."""
    status: int = 200
    media_type: str = JSON
    headers: Mapping[str, str] = field(default_factory=dict)
    is_last: bool = False
    """Whether to close the connection after responding to the requests already received."""


def text_response(status: int, text: str, media_type: str = TEXT, **headers: str) -> Response:
    return Response(text.encode(), status, media_type, headers)


class HttpError(Exception):
    """A server-generated error: 400, 413 or 429 if no handler was called, and 500 if a handler failed."""

    def __init__(self, status: HTTPStatus, reason: str) -> None:
        super().__init__(reason)
        self.status = status
