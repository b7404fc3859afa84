"""The tests' server for the coordinator's API leaves no socket open."""

import asyncio
import socket
from contextlib import suppress
from unittest.mock import MagicMock

import pytest

from tests.support.coordinator.serving import SETTINGS, ApiServer


@pytest.mark.parametrize("iterations", range(6))
async def test_closing_ends_a_connection_at_any_stage_of_its_setup(iterations: int) -> None:
    server = ApiServer(MagicMock(), SETTINGS)
    await server.start_server()
    with socket.create_connection((server.host, server.port), timeout=30) as client:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.close()
        with suppress(ConnectionResetError):
            assert await asyncio.to_thread(client.recv, 1) == b""
