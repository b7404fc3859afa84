"""Keeps the peer port open while a member's node is temporarily stopped and its process keeps running.

If nothing answered at the member's address, a copy of its data directory would be mistaken for a move
(copies.py). This server therefore answers probes, and refuses everything else.
"""

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import ngrpc
from raft.core.types import NodeId
from raft.pb import peer_pb2 as pb
from raft.transport import codec
from raft.transport.grpc_transport import bind, peer_server
from raft.transport.handshake import Context, read_handshake
from raft.transport.options import DESCRIBE_PATH, JOIN_PATH, PIPE_PATH, STREAM_PATH, TransportOptions


@asynccontextmanager
async def holding_address(
    listen: Sequence[str],
    options: TransportOptions,
    reason: str,
    *,
    cluster_id: int,
    node_id: NodeId,
    incarnation: int,
) -> AsyncIterator[int]:
    """Answer probes as this member during the block. Peers are refused with `reason`, and treat the member as
    down. Yields the run id reported to probes. Raises ListenError."""
    probe_reply = codec.HandshakeReply(pb.REFUSAL_NONE, "", incarnation, secrets.randbits(64) or 1)

    async def answer_handshake(_: Any, context: Context) -> None:
        reply = codec.HandshakeReply(pb.REFUSAL_EMPTY, reason)
        with suppress(codec.CodecError, TimeoutError):
            hello = await read_handshake(context, options.handshake_timeout_s)
            if hello.is_probe and (hello.cluster_id, hello.to) == (cluster_id, node_id):
                reply = probe_reply
        await context.write(codec.encode_handshake_reply(reply))

    async def refuse(request: bytes, context: Context) -> None:
        await context.abort(ngrpc.StatusCode.UNAVAILABLE, reason)

    handshake = ngrpc.stream_stream_rpc_method_handler(answer_handshake)
    handlers = {
        STREAM_PATH: handshake,
        PIPE_PATH: handshake,
        DESCRIBE_PATH: ngrpc.unary_unary_rpc_method_handler(refuse),
        JOIN_PATH: ngrpc.unary_unary_rpc_method_handler(refuse),
    }
    server = peer_server(options, handlers)
    try:
        await bind(server, listen, options.tls)
        yield probe_reply.run_id
    finally:
        await server.stop(grace=None)
