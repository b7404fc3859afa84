"""The coordinator's limits and errors for ngrpc's HTTP server."""

from __future__ import annotations

import json
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, TypeAlias

from coordinator.api.answers import InternalError, TooLarge, answer_error
from coordinator.api.bodies import REQUEST_BYTES_MAX
from coordinator.api.messages import Handler, Request, Response
from coordinator.errors import BadRequest, CoordinatorError, TooMany
from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server.messages import HttpError

BODIES_BYTES_MAX: Final = 256 << 20
"""The limit for the bodies of all requests in flight. The Raft node lives in the same process."""
CONNECTIONS_MAX: Final = 10_000
"""A further connection is refused, so that the clients of the store still get descriptors."""
BODY_S_MAX: Final = 10.0

HANDSHAKE_S_MAX: Final = 10.0
"""How long a client may take to begin a TLS handshake, and again to finish it."""
HANDSHAKES_MAX: Final = 1_024
"""The most TLS handshakes in progress on a port. Each holds a descriptor and buffers."""

_ERRORS: Final = {
    HTTPStatus.BAD_REQUEST: BadRequest,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: TooLarge,
    HTTPStatus.TOO_MANY_REQUESTS: TooMany,
    HTTPStatus.INTERNAL_SERVER_ERROR: InternalError,
}

Begin: TypeAlias = Callable[[Request], Handler]
"""Takes a request whose headers have arrived, and returns the handler to call once its body is complete.
Raises CoordinatorError."""


class Server(HttpServer[Request]):
    """Carries out a request even if its client leaves."""

    def __init__(self, begin: Begin) -> None:
        settings = HttpSettings(
            body_bytes_max=REQUEST_BYTES_MAX,
            bodies_bytes_max=BODIES_BYTES_MAX,
            connections_max=CONNECTIONS_MAX,
            body_s_max=BODY_S_MAX,
            stalled_s_max=None,  # somebody may read a long listing in a pager
        )
        super().__init__(
            begin,
            settings,
            request_type=Request,
            answer_error=_answer_error,
            expected_errors=(CoordinatorError,),
        )


def _answer_error(error: Exception, request: Request) -> Response:
    if isinstance(error, HttpError):
        error = _ERRORS[error.status](str(error))
    assert isinstance(error, CoordinatorError)
    return answer_error(error, request)


def plaintext_refusal() -> bytes:
    """Return the response to plain HTTP on a TLS port. It has the fields of both APIs' errors."""
    text = "this port speaks TLS: use https:// instead of http://"
    body = json.dumps({"message": text, "error": text, "applied": "no", "retry": False})
    head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    return f"HTTP/1.1 400 Bad Request\r\n{head}\r\n\r\n{body}".encode()
