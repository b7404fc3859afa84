"""The current trace context, and spans. The only module aware of OpenTelemetry.

Whoever begins a transaction, a workflow or an outbox message sends `current_trace`, and it is stored with
that. Whoever does the work later calls `resume_trace`, in any process and after any crash.

OpenTelemetry is used only once the service has imported it: until then, there can be no span and no SDK.
Without it, a resumed context is still passed on.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Final

from ._protocol.trace_context import TraceContext, read_trace, trace_fields

_API: Final = "opentelemetry.trace"
_RESUMED: Final[ContextVar[TraceContext | None]] = ContextVar("trace", default=None)


def current_trace() -> TraceContext | None:
    """Return the context of the current span, or else the one that was resumed; None if there is neither."""
    return (_API in sys.modules and _open_telemetry().current()) or _RESUMED.get()


def resume_trace(trace: TraceContext | None) -> None:
    """Make a stored context the current one, for the rest of this task.

    That also hides a span that the task has inherited, such as one around the start of its worker.
    """
    _RESUMED.set(trace)
    if _API in sys.modules:
        _open_telemetry().resume(trace)


def has_tracer() -> bool:
    """Return whether the service has configured an SDK, so that `span` may be used."""
    return _API in sys.modules and _open_telemetry().is_configured()


@contextmanager
def span(name: str, attributes: Mapping[str, str | int]) -> Iterator[None]:
    """Run the block in a span. An error is recorded without its message, which may have values."""
    api = _open_telemetry().api
    with api.get_tracer("quorumlog").start_as_current_span(
        name, attributes=attributes, record_exception=False, set_status_on_exception=False
    ) as started:
        try:
            yield
        except Exception as error:
            kind = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
            frames = traceback.walk_tb(error.__traceback__)
            stack = "".join(  # without the source, whose literals are values too
                f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'
                for frame, line in frames
            )
            started.set_status(api.StatusCode.ERROR)
            started.set_attribute("error.type", kind)
            started.add_event("exception", {"exception.type": kind, "exception.stacktrace": stack + kind})
            raise


class _OpenTelemetry:
    """Always uses the W3C format, whichever propagators the service has configured, and never baggage."""

    def __init__(self) -> None:
        from opentelemetry import context, trace
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        self.api = trace
        self._attach = context.attach
        self._propagator = TraceContextTextMapPropagator()

    def is_configured(self) -> bool:
        provider = self.api.get_tracer_provider()
        return type(provider) not in (self.api.ProxyTracerProvider, self.api.NoOpTracerProvider)

    def current(self) -> TraceContext | None:
        headers: dict[str, str] = {}
        self._propagator.inject(headers)
        return read_trace(headers)

    def resume(self, trace: TraceContext | None) -> None:
        if trace is not None or self.api.get_current_span() is not self.api.INVALID_SPAN:
            self._attach(self._propagator.extract(trace_fields(trace)))


_open_telemetry: Final = cache(_OpenTelemetry)
