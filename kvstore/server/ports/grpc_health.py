"""grpc.health.v1, for the server as a whole: the service "", whose request is empty."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

import ngrpc
from kvstore.errors import ApiError
from kvstore.server.ports.gate import Gate

# Serialized HealthCheckResponses.
SERVING: Final = b"\x08\x01"
NOT_SERVING: Final = b"\x08\x02"
SERVICE_UNKNOWN: Final = b"\x08\x03"


def health_handlers(gate: Gate) -> dict[str, Any]:
    """Return the handlers by their paths."""

    async def check(request: bytes, context: Any) -> bytes:
        if request:
            await context.abort(ngrpc.StatusCode.NOT_FOUND, "unknown service")
        return NOT_SERVING if gate.is_closed else SERVING

    async def watch(request: bytes, context: Any) -> None:
        """Send the status and each change of it. End when the server stops."""
        if not gate.is_closed:
            await context.write(SERVICE_UNKNOWN if request else SERVING)
        with suppress(ApiError):
            async with gate.until_closed():
                await asyncio.Future()
        await context.write(NOT_SERVING)

    return {
        "/grpc.health.v1.Health/Check": ngrpc.unary_unary_rpc_method_handler(check),
        "/grpc.health.v1.Health/Watch": ngrpc.unary_stream_rpc_method_handler(watch),
    }
