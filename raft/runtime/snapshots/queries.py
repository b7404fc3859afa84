"""Queries to the state machine of another member, for a machine that repairs parts of its state.

Queries bypass the log, and are opaque to the library. They use a pipe, so they pass the same handshake as a
snapshot, and only members get replies. The first frame is `OPENING`, after which each query gets one reply.
Queries are pipelined, so more of them add no round trips.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from raft.core.errors import RaftError
from raft.core.types import NodeId
from raft.transport.interface import Pipe, PipeBroken, Transport

OPENING: Final = b"\x00queries"
"""No protobuf message begins with a zero byte, so this cannot be mistaken for a snapshot frame."""

_NOT_UNDERSTOOD: Final = "not a frame of a snapshot"
"""The error with which a member without query support breaks the pipe. Part of the wire protocol."""


class QueryFailed(RaftError):
    """A member has not replied to all queries."""

    retryable = True


class QueriesUnsupported(QueryFailed):
    """The member is running, but its state machine does not support queries."""

    retryable = False


async def ask(
    transport: Transport, node_id: NodeId, queries: Sequence[bytes], timeout_s: float
) -> list[bytes]:
    """Return a member's replies to `queries`. Raises QueryFailed."""
    try:
        async with asyncio.timeout(timeout_s), transport.open_pipe(node_id) as pipe:
            await pipe.send(OPENING)
            await _receive(pipe)
            sending = asyncio.create_task(_send_all(pipe, queries))
            try:
                replies = [await _receive(pipe) for _ in queries]
                await sending
            finally:
                sending.cancel()
                await asyncio.wait([sending])
    except TimeoutError:
        raise QueryFailed(f"member {node_id:x} did not reply within {timeout_s:.3g} s") from None
    except PipeBroken as error:
        if _NOT_UNDERSTOOD in str(error):
            raise QueriesUnsupported(f"member {node_id:x} does not support queries") from error
        raise QueryFailed(f"member {node_id:x} did not reply: {error}") from error
    return replies


async def _send_all(pipe: Pipe, queries: Sequence[bytes]) -> None:
    with suppress(PipeBroken):  # `receive` reports that, with the other end's reason
        for query in queries:
            await pipe.send(query)


async def _receive(pipe: Pipe) -> bytes:
    reply = await pipe.receive()
    if reply is None:
        raise PipeBroken("it has closed the pipe")
    return reply


async def serve(pipe: Pipe, answer: Callable[[bytes], bytes], stall_s: float) -> None:
    """Confirm the `OPENING`, and answer queries until the pipe ends. Raises PipeBroken, TimeoutError."""
    reply = OPENING
    while True:
        async with asyncio.timeout(stall_s):
            await pipe.send(reply)
            query = await pipe.receive()
        if query is None:
            return
        reply = answer(query)
