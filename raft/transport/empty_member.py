"""The transport of a member that has no identity yet: it serves the peer port, and calls its peers."""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import ngrpc
from raft.core.types import NodeId
from raft.pb import peer_pb2 as pb
from raft.transport import codec
from raft.transport.address import is_address, stored_address_of
from raft.transport.describe import ask_to_join, describe_cluster
from raft.transport.grpc_transport import bind, peer_server
from raft.transport.handshake import Context, read_handshake
from raft.transport.interface import ClusterDescription, JoinRequest, NotQuorumlog
from raft.transport.options import DESCRIBE_PATH, JOIN_PATH, STREAM_PATH, TransportOptions

CALL_TIMEOUT_S: Final = 3.0

_EMPTY: Final = "the member there has an empty data directory"


class EmptyMemberTransport:
    """The gRPC network for a Discovery."""

    def __init__(self, options: TransportOptions) -> None:
        self._options = options

    async def describe(self, address: str) -> ClusterDescription:
        cluster = await describe_cluster(address, timeout_s=CALL_TIMEOUT_S, options=self._options)
        try:
            for member in (*cluster.members, *cluster.initial):
                for url in member.peer_urls:
                    stored_address_of(url)
        except ValueError as error:
            raise NotQuorumlog(f"{address}: a member has a {error}") from error
        return cluster

    async def join(self, address: str, request: JoinRequest) -> ClusterDescription:
        return await ask_to_join(address, request, timeout_s=CALL_TIMEOUT_S, options=self._options)

    @asynccontextmanager
    async def listening(
        self,
        listen: Sequence[str],
        advertised: Sequence[str],
        *,
        cluster_id: int,
        node_id: NodeId,
        on_dialled: Callable[[Iterable[str]], None],
        text: str = _EMPTY,
    ) -> AsyncIterator[None]:
        """Serve the peer port, reporting that this member is empty and which ids it would bootstrap with.
        `on_dialled` receives the addresses of members that expect a peer here. Raises ListenError."""

        async def describe(request: bytes, context: Context) -> bytes:
            empty = pb.EmptyMember(cluster_id=cluster_id, node_id=node_id)
            return pb.DescribeReply(refusal=pb.REFUSAL_EMPTY, text=text, empty=empty).SerializeToString()

        async def refuse_stream(_: Any, context: Context) -> None:
            with suppress(codec.CodecError, TimeoutError):
                hello = await read_handshake(context, self._options.handshake_timeout_s)
                # A stale DNS record may lead a member of an unrelated cluster here.
                if hello.cluster_id == cluster_id or hello.to_address in advertised:
                    on_dialled(filter(is_address, hello.addresses))
            await context.write(codec.encode_handshake_reply(codec.HandshakeReply(pb.REFUSAL_EMPTY, text)))

        handlers = {
            DESCRIBE_PATH: ngrpc.unary_unary_rpc_method_handler(describe),
            JOIN_PATH: ngrpc.unary_unary_rpc_method_handler(describe),
            STREAM_PATH: ngrpc.stream_stream_rpc_method_handler(refuse_stream),
        }
        server = peer_server(self._options, handlers)
        try:
            await bind(server, listen, self._options.tls)
            yield
        finally:
            await server.stop(grace=None)
