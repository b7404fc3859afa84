"""Serves the live view on loopback until the process is interrupted."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Final

from coordinator import page
from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server.messages import HttpError, Request
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.console.signals import on_interrupt
from quorumlog_cli.ui.api import EXPECTED_ERRORS, HOST, Access, Api, answer_error
from quorumlog_cli.ui.load import Load
from quorumlog_cli.ui.sampler import Sampler
from quorumlog_cli.ui.scenario import Scenario

PORT_OFFSET: Final = 3
"""The offset from the first client port. The first node uses the three ports below."""
CLOSE_TIMEOUT_S: Final = 1.0

_HTTP: Final = HttpSettings(body_bytes_max=64 * 1024, connections_max=64, headers=(*page.HEADERS.items(),))


async def serve(cluster: Cluster, announce: Callable[[str], None]) -> None:
    """Pass the page's address to `announce`, and serve until interrupted. Raises ClusterError."""
    loop, interrupted = asyncio.get_running_loop(), asyncio.Event()
    on_interrupt(interrupted.set)
    sampler, load = Sampler(cluster), Load(cluster)
    scenario = Scenario(sampler)
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(_listen(cluster.port + PORT_OFFSET))
        access = Access(cluster, listener.getsockname()[1])
        sampling = asyncio.create_task(sampler.run())
        sampling.add_done_callback(lambda _: interrupted.set())
        stack.push_async_callback(_cancel, sampling)
        stack.push_async_callback(scenario.close)
        stack.push_async_callback(_cancel, asyncio.create_task(scenario.expire()))
        stack.push_async_callback(load.stop)
        await sampler.watch()
        try:
            await access.check_login(sampler.timeline.states.values())
        except HttpError as error:
            raise ClusterError(str(error)) from None
        http = HttpServer(
            Api(sampler, access, load, scenario).begin,
            _HTTP,
            request_type=Request,
            answer_error=answer_error,
            expected_errors=EXPECTED_ERRORS,
        )
        stack.push_async_callback(http.close, CLOSE_TIMEOUT_S)
        stack.callback((await loop.create_server(http, sock=listener)).close)
        announce(access.address)
        await interrupted.wait()


def _listen(port: int) -> socket.socket:
    """Listen on `port`, or on any free port if it is taken, for example by a second live view."""
    try:
        return socket.create_server((HOST, port))
    except OSError:
        return socket.create_server((HOST, 0))


async def _cancel(task: asyncio.Task[None]) -> None:
    """Cancel a task and wait for it. Re-raise its exception if it failed."""
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
