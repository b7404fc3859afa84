"""The current trace context, and spans. The only module aware of OpenTelemetry.

Code that starts a transaction, workflow or outbox message sends `current_trace`, which is stored with it.
Code that later does the work calls `resume_trace`, in any process and after any crash.

OpenTelemetry is used only once the service has imported it, since no span or SDK can exist before then.
Without it, a resumed context is still propagated.
"""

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
    """Return the current span's context, or else the resumed context, or None if there is neither."""
    return (_API in sys.modules and _open_telemetry().current()) or _RESUMED.get()


def resume_trace(trace: TraceContext | None) -> None:
    """Make a stored context the current one, for the rest of this task.

    This also hides any inherited span, such as one around the worker's startup.
    """
    _RESUMED.set(trace)
    if _API in sys.modules:
        _open_telemetry().resume(trace)


def has_tracer() -> bool:
    """Return whether the service has configured an SDK, so that `span` may be used."""
    return _API in sys.modules and _open_telemetry().is_configured()


@contextmanager
def span(name: str, attributes: Mapping[str, str | int]) -> Iterator[None]:
    """Run the block in a span. An error is recorded without its message, which may contain data."""
    api = _open_telemetry().api
    with api.get_tracer("quorumlog").start_as_current_span(
        name, attributes=attributes, record_exception=False, set_status_on_exception=False
    ) as started:
        try:
            yield
        except Exception as error:
            kind = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
            frames = traceback.walk_tb(error.__traceback__)
            stack = "".join(  # omit source lines, whose literals may be data too
                f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'
                for frame, line in frames
            )
            started.set_status(api.StatusCode.ERROR)
            started.set_attribute("error.type", kind)
            started.add_event("exception", {"exception.type": kind, "exception.stacktrace": stack + kind})
            raise


class _OpenTelemetry:
    """An OpenTelemetry wrapper that always uses the W3C format without baggage, whatever is configured."""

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
