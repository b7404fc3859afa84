"""A test's services: the handlers of URLs and the consumers of topics."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .._protocol.redaction import redact_url
from .._protocol.signing import VerifiedQuery, with_header_parameters
from ..databases import Source
from ..http import NO_ANSWER_IN_TIME, Reply
from ..outbox import Consumer, Relay
from ..outbox.destinations import BROKERS, check_url
from ..values import parameters_of, signature_of
from .applications import AsgiApplication, Request, call_wsgi, run_blocking
from .relay import Outbox, Subscriber

if TYPE_CHECKING:
    from .simulation import Simulation

type Service = Callable[..., Any] | Consumer | Sequence[Callable[..., Any] | Consumer]
"""An ASGI or WSGI application for a URL prefix; a function from query and body to `Response` for a full URL;
or a `Consumer`, its function, or a list of either for a broker URL."""


class Services:
    """The `services` and `outbox` arguments, grouped by kind."""

    def __init__(self, services: Mapping[str, Any], outbox: Source | Relay | None) -> None:
        """Classify the services. Raises TypeError and ValueError."""
        self.functions: dict[str, Callable[..., Any]] = {}
        self.consumers: dict[str, list[Subscriber]] = {}
        self._applications: dict[str, Any] = {}
        """The applications by URL prefix. Each prefix ends with a slash."""
        outboxes = [Outbox(source) for source in _as_list(outbox)]
        asgi: dict[int, AsgiApplication] = {}
        for url, service in services.items():
            if url.partition("://")[0] in BROKERS:
                self.consumers[url] = _subscribers(url, _as_list(service), outboxes[0] if outboxes else None)
            elif not callable(service):
                raise TypeError(f"{redact_url(url)} needs an ASGI or WSGI application, or a function")
            elif _is_asgi(service):
                application = asgi.setdefault(id(service), AsgiApplication(service))
                self._applications[url.rstrip("/") + "/"] = application
            elif _is_wsgi(service):
                self._applications[url.rstrip("/") + "/"] = service
            else:
                self.functions[url] = service
        self.lifespans = [*asgi.values()]
        self.relays: list[Outbox] = [
            *outboxes,
            *(member for group in self.consumers.values() for member in group),
        ]

    def application_at(self, url: str) -> Any:
        """Return the application whose prefix matches the most whole path segments, or None."""
        target = url.partition("?")[0] + "/"
        return self._applications.get(max(filter(target.startswith, self._applications), key=len, default=""))


def _as_list(service: Any) -> Sequence[Any]:
    return () if service is None else service if isinstance(service, list | tuple) else [service]


def _subscribers(url: str, consumers: Sequence[Any], outbox: Outbox | None) -> list[Subscriber]:
    check_url(url)
    if consumers and url.startswith("topic://"):
        raise ValueError(f"the subscribers of {url} are not simulated: pass [] to discard its messages")
    subscribers = [Subscriber(url, consumer, outbox) for consumer in consumers]
    if len({subscriber.url for subscriber in subscribers}) < len(subscribers):
        raise ValueError(f"two consumers of {url} have the same name, so only one would get a message")
    return subscribers


def _is_asgi(service: Callable[..., Any]) -> bool:
    """Return whether `service` requires three arguments: scope, receive and send."""
    return parameters_of(service).accepts(3) and not parameters_of(service).accepts(2)


def _is_wsgi(service: Callable[..., Any]) -> bool:
    """Return whether `service` has PEP 3333's `start_response`. URL handlers also take two arguments."""
    return "start_response" in signature_of(service).parameters


class Network:
    """The `HttpClient` of simulated workers and relays. A service's exceptions propagate to the caller."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation

    async def request(
        self,
        method: str,
        url: str,
        *,
        timeout_s: float,
        params: Mapping[str, str],
        headers: Mapping[str, str],
        body: str,
    ) -> Reply:
        services, timeout = self._simulation.setup.services, asyncio.timeout(timeout_s)
        try:
            async with timeout:
                if function := services.functions.get(url):
                    # The query counts as verified, since the function gets no headers.
                    result = function(VerifiedQuery(with_header_parameters(params, headers)), body.encode())
                    response = await result if inspect.isawaitable(result) else result
                    return Reply(response.status, response.body)
                if (application := services.application_at(url)) is None:
                    self._simulation.give_up(f"no handler for {redact_url(url)}: add it to `services`")
                request = Request.of(method, url, params, headers, body.encode())
                if isinstance(application, AsgiApplication):
                    return await self._serve(application, request, timeout)
                reply: Reply = await run_blocking(call_wsgi, application, request)
                return reply
        except TimeoutError:
            if not timeout.expired():
                raise
            return Reply(0, NO_ANSWER_IN_TIME)

    async def _serve(self, application: AsgiApplication, request: Request, limit: asyncio.Timeout) -> Reply:
        """Return the response once its background tasks finish. They have no timeout and must not fail."""
        replies: list[Reply] = []

        def on_response(reply: Reply) -> None:
            replies.append(reply)
            if not limit.expired():
                limit.reschedule(None)

        try:
            await application.answer(request, on_response)
        except Exception as error:
            if not replies or replies[0].status >= 500:
                raise
            self._simulation.fail(error)
        if not replies:
            raise RuntimeError("the application returned without sending a response")
        return replies[0]
