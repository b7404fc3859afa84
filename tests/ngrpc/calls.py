"""Calls a server, and checks that it answers."""

from typing import Any

import pytest

import ngrpc


async def echoed(request: bytes, context: Any) -> bytes:
    return request


def caller(port: int | str, path: str = "/a") -> tuple[ngrpc.Channel, Any]:
    channel = ngrpc.insecure_channel(port if isinstance(port, str) else f"127.0.0.1:{port}")
    return channel, channel.unary_unary(path)


async def status_of(call: Any) -> tuple[str, str]:
    """Return how a call fails."""
    with pytest.raises(ngrpc.AioRpcError) as caught:
        await call
    return caught.value.code().name, caught.value.details() or ""
