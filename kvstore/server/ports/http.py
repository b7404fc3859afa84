"""The store's limits and errors for ngrpc's HTTP server, which serves the gateway, probes and monitors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server.messages import HttpError, Request, Response, text_response

PAGE_BODY_BYTES_MAX: Final = 64 << 10
"""Probes and monitors send no bodies."""

type Handler = Callable[[Request], Awaitable[Response]]


class StoreHttpServer(HttpServer[Request]):
    """Passes each request to `answer`, which may be replaced at any time."""

    def __init__(self, answer: Handler, body_bytes_max: int = PAGE_BODY_BYTES_MAX) -> None:
        self.answer = answer
        settings = HttpSettings(
            body_bytes_max=body_bytes_max,
            requires_host=False,  # load balancer health checks send no Host header
            cancels_on_disconnect=True,  # cancels a watch or a lock wait
            headers=(("X-Content-Type-Options", "nosniff"),),
        )
        super().__init__(lambda _: self._handle, settings, request_type=Request, answer_error=_answer_error)

    def _handle(self, request: Request) -> Awaitable[Response]:
        return self.answer(request)


def _answer_error(error: Exception, request: Request) -> Response:
    assert isinstance(error, HttpError)
    return text_response(error.status, f"{error}\n")
