"""HTTP requests and responses, as handlers see them."""

from __future__ import annotations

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
    """The version of HTTP."""
    is_tls: bool = False
    repeated_headers: Sequence[tuple[str, str]] = ()
    """The further values of headers that occur more than once."""
    body: bytes = b""

    def parameters(self) -> Mapping[str, Sequence[str]]:
        """Parse the query."""
        return parse_qs(self.query, keep_blank_values=True)


@dataclass(frozen=True, slots=True)
class Response:
    body: bytes | AsyncGenerator[bytes]
    """A generator streams the response, one chunk for each piece, and proxies are told not to buffer it. If
    it fails, the connection is aborted."""
    status: int = 200
    media_type: str = JSON
    headers: Mapping[str, str] = field(default_factory=dict)
    is_last: bool = False
    """Whether to close the connection, once the requests that have arrived on it are answered."""


def text_response(status: int, text: str, media_type: str = TEXT, **headers: str) -> Response:
    return Response(text.encode(), status, media_type, headers)


class HttpError(Exception):
    """An error of the server itself: 400, 413 or 429 if no handler was called, and 500 if one has failed."""

    def __init__(self, status: HTTPStatus, reason: str) -> None:
        super().__init__(reason)
        self.status = status
