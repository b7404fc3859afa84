"""Configures ngrpc's HTTP server for the JSON gateway, health probes and metrics."""

from collections.abc import Awaitable, Callable
from typing import Final

from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server.messages import HttpError, Request, Response, text_response

PAGE_BODY_BYTES_MAX: Final = 64 << 10
"""The default request body limit. It is small because probes and metrics scrapers send no body."""

type Handler = Callable[[Request], Awaitable[Response]]


class StoreHttpServer(HttpServer[Request]):
    """An HTTP server that passes each request to the handler `answer`, which may be replaced at any time."""

    def __init__(self, answer: Handler, body_bytes_max: int = PAGE_BODY_BYTES_MAX) -> None:
        self.answer = answer
        settings = HttpSettings(
            body_bytes_max=body_bytes_max,
            requires_host=False,  # load balancer health checks send no Host header
            cancels_on_disconnect=True,  # cancels a watch or a lock wait
            headers=(("X-Content-Type-Options", "nosniff"),),
        )
        super().__init__(lambda _: self._handle, settings, request_type=Request, answer_error=_error_response)

    def _handle(self, request: Request) -> Awaitable[Response]:
        return self.answer(request)


def _error_response(error: Exception, request: Request) -> Response:
    assert isinstance(error, HttpError)
    return text_response(error.status, f"{error}\n")
