"""Calls ASGI and WSGI applications in this process, as their servers would.

Workers, relays and consumers started by an application stay idle, since the test runs its own. Blocking code
runs while the event loop is stopped, even where Starlette and Django would use a thread.
"""

import asyncio
import io
import sys
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final, Literal, NamedTuple
from unittest.mock import AsyncMock, patch
from urllib.parse import unquote, urlsplit

from .._protocol.answers import BARRIER_HEADERS
from ..http import Reply, _build_request
from ..outbox import Consumer, Relay
from ..workflows import Workflows
from .io_loop import Call, IoLoop

type Asgi = Callable[[Any, Any, Any], Awaitable[None]]
type Wsgi = Callable[[Any, Any], Iterable[bytes]]

_ASGI: Final = {"version": "3.0", "spec_version": "2.3"}
_CLIENT: Final = "127.0.0.1"


class Request(NamedTuple):
    """An HTTP request as it would be on the wire."""

    method: str
    scheme: str
    server: tuple[str, int]
    path: bytes
    query: bytes
    headers: list[tuple[bytes, bytes]]
    """The headers, with lowercase names."""
    body: bytes

    @classmethod
    def of(
        cls, method: str, url: str, params: Mapping[str, str], headers: Mapping[str, str], body: bytes
    ) -> Request:
        parts = urlsplit(url)
        head = _build_request(method, parts, params, {**headers, "Content-Length": str(len(body))})
        path, _, query = head.target.partition(b"?")
        server = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
        return cls(method, parts.scheme, server, path, query, [*head.headers], body)


class AsgiApplication:
    """An ASGI application and the lifespan state that it shares with requests."""

    def __init__(self, application: Asgi) -> None:
        self._application = application
        self._state: dict[str, Any] = {}
        self._lifespan = Call("the lifespan of an application", is_background=True)
        self._events: asyncio.Queue[dict[str, str]] = asyncio.Queue()
        self._answer: asyncio.Future[Mapping[str, Any]]

    async def answer(self, request: Request, on_response: Callable[[Reply], None]) -> None:
        """Pass the response to `on_response`, and return once the background tasks have finished."""
        unread = [{"type": "http.request", "body": request.body, "more_body": False}]
        start: dict[str, Any] = {}
        body, is_complete = bytearray(), asyncio.Future[None]()

        async def receive() -> dict[str, Any]:
            if unread:
                return unread.pop()
            await asyncio.wait([is_complete])
            return {"type": "http.disconnect"}

        async def send(message: Mapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                start.update(message)
            elif message["type"] == "http.response.body":
                body.extend(message.get("body", b""))
                if not message.get("more_body"):
                    is_complete.set_result(None)
                    names = (name.decode("latin-1") for name, _ in start.get("headers", ()))
                    on_response(_reply(start["status"], names, bytes(body)))

        scope = {
            "type": "http",
            "asgi": _ASGI,
            "http_version": "1.1",
            "method": request.method,
            "scheme": request.scheme,
            "path": unquote(request.path),
            "raw_path": request.path,
            "root_path": "",
            "query_string": request.query,
            "headers": request.headers,
            "client": (_CLIENT, 50_000),
            "server": request.server,
            "state": dict(self._state),
        }
        await self._application(scope, receive, send)

    async def send_lifespan_event(self, event: Literal["startup", "shutdown"], loop: IoLoop) -> None:
        """Run the lifespan's startup or shutdown. Raises the application's error on failure."""
        call = self._lifespan
        with loop.calling(call):
            self._answer = answer = asyncio.Future[Mapping[str, Any]]()
            call.task = call.task if event == "shutdown" else loop.create_task(self._run_lifespan())
            self._events.put_nowait({"type": f"lifespan.{event}"})
            await asyncio.wait([answer, call.task], return_when=asyncio.FIRST_COMPLETED)
        error = call.task.exception() if call.task.done() else None
        # Per the ASGI spec, an application that raises without responding does not support lifespans.
        if answer.done() and answer.result()["type"].endswith(".failed"):
            raise error or RuntimeError(f"application {event} failed: {answer.result().get('message')}")

    async def _run_lifespan(self) -> None:
        async def send(message: Mapping[str, Any]) -> None:
            self._answer.set_result(message)

        scope = {"type": "lifespan", "asgi": _ASGI, "state": self._state}
        await self._application(scope, self._events.get, send)


def call_wsgi(application: Wsgi, request: Request) -> Reply:
    """Return the response of a WSGI application. This blocks."""
    environ: dict[str, Any] = {
        "REQUEST_METHOD": request.method,
        "SCRIPT_NAME": "",
        "PATH_INFO": unquote(request.path, "latin-1"),
        "QUERY_STRING": request.query.decode(),
        "SERVER_NAME": request.server[0],
        "SERVER_PORT": str(request.server[1]),
        "SERVER_PROTOCOL": "HTTP/1.1",
        "REMOTE_ADDR": _CLIENT,
        "wsgi.version": (1, 0),
        "wsgi.url_scheme": request.scheme,
        "wsgi.input": io.BytesIO(request.body),
        "wsgi.errors": sys.stderr,
        "wsgi.multithread": True,
        "wsgi.multiprocess": False,
        "wsgi.run_once": False,
    }
    for name, value in request.headers:
        key = name.decode().upper().replace("-", "_")
        environ[key if key in ("CONTENT_TYPE", "CONTENT_LENGTH") else f"HTTP_{key}"] = value.decode("latin-1")
    head: list[Any] = []
    body = bytearray()

    def start_response(status: str, headers: list[tuple[str, str]], exc_info: object = None) -> Any:
        head[:] = int(status.split()[0]), [name for name, _ in headers]
        return body.extend

    chunks = application(environ, start_response)
    try:
        for chunk in chunks:
            body.extend(chunk)
    finally:
        if hasattr(chunks, "close"):
            chunks.close()
    return _reply(head[0], head[1], bytes(body))


def _reply(status: int, header_names: Iterable[str], body: bytes) -> Reply:
    has_barrier = {*map(str.lower, header_names)} >= {*map(str.lower, BARRIER_HEADERS)}
    return Reply(status, body.decode(errors="replace"), has_barrier=has_barrier)


@contextmanager
def patch_for_applications(loop: IoLoop) -> Iterator[None]:
    """Keep applications' own workers and relays idle, and run their blocking code in this thread."""
    thread = threading.get_ident()

    def patch_bridge(target: str, begin: Callable[..., Awaitable[Any]]) -> Any:
        """Patch a function that blocking code uses to await something, so that it drives the stopped loop."""
        original = resolve_name(target)

        def wait(*arguments: Any, **options: Any) -> Any:
            if threading.get_ident() != thread or loop.is_running():
                return original(*arguments, **options)
            return loop.run(begin(*arguments, **options))

        return patch(target, wait)

    with ExitStack() as patches:
        patches.enter_context(patch.object(Workflows, "open", AsyncMock(return_value=None)))
        for kind in Relay, Consumer:
            patches.enter_context(patch.object(kind, "run", _until_stopped))
        if "anyio" in sys.modules:
            patches.enter_context(patch("anyio.to_thread.run_sync", run_blocking))
            patches.enter_context(patch_bridge("anyio.from_thread.run", lambda call, *args, **_: call(*args)))
        if "asgiref.sync" in sys.modules:
            patches.enter_context(patch_bridge("asgiref.sync.AsyncToSync.__call__", _call_wrapped))
        yield


async def run_blocking(function: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
    """Call a blocking function while the event loop is stopped."""
    call = partial(copy_context().run, function, *arguments)
    return await asyncio.get_running_loop().run_in_executor(None, call)


async def _call_wrapped(wrapper: Any, /, *arguments: Any, **options: Any) -> Any:
    return await wrapper.awaitable(*arguments, **options)


async def _until_stopped(relay: Relay, stopped: asyncio.Event) -> None:
    await stopped.wait()
