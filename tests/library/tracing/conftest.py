"""OpenTelemetry's real SDK, which exports to memory, and a participant that records its trace headers."""

from collections.abc import AsyncIterator, Iterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.library.outbox.conftest import producer, url
from tests.library.workflows.conftest import early_suspension, world
from tests.support.ports import free_port

__all__ = ["early_suspension", "producer", "url", "world"]

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
PARENT = f"00-{TRACE_ID}-00f067aa0ba902b7-01"
OTHER = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def traceparent(span) -> str:
    context = span.get_span_context()
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


class Sdk:
    def __init__(self) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.span = self.provider.get_tracer("service").start_as_current_span

    def spans(self, scope: str = "quorumlog") -> list[ReadableSpan]:
        """Return the finished spans of the library, or with "service" those of the test."""
        found = self._exporter.get_finished_spans()
        return [each for each in found if each.instrumentation_scope.name == scope]


@pytest.fixture
def sdk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sdk]:
    """`set_tracer_provider` could not be undone for later tests."""
    sdk = Sdk()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: sdk.provider)
    yield sdk
    sdk.provider.shutdown()


class Participant:
    """It refuses calls to /refuse, fails those to /fail, and accepts all others."""

    def __init__(self) -> None:
        self.url = ""
        self.calls: list[tuple[str, str, str]] = []
        """The path with the operation, and all values of `traceparent` and of `tracestate`."""

    async def answer(self, request: web.Request) -> web.Response:
        headers = (",".join(request.headers.getall(name, ())) for name in ("traceparent", "tracestate"))
        self.calls.append((f"{request.path} {request.query['op']}", *headers))
        return web.json_response({}, status={"/refuse": 409, "/fail": 500}.get(request.path, 200))

    def parents(self) -> dict[str, str]:
        return {call: parent for call, parent, _ in self.calls}


@pytest.fixture
async def participant() -> AsyncIterator[Participant]:
    participant, app = Participant(), web.Application()
    app.router.add_route("*", "/{path}", participant.answer)
    async with TestServer(app, port=free_port()) as server:
        participant.url = str(server.make_url("")).rstrip("/")
        yield participant
