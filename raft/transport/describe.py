"""Cluster discovery: a joining member learns the membership through a unary call on the peer port.

The call is unauthenticated, because a new member has no identity in the cluster yet. The response contains
only what every member reveals in its handshakes and flags, and no user data. It is untrusted too, so it is
validated like all network input. The runtime interprets it.

Join has the same response, but first asks the leader to add the caller. With TLS, both calls need a peer
certificate, like everything on this port.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError

import ngrpc
from raft.core.acks.codec import decode_labels, encode_labels
from raft.core.membership_codec import MEMBERS_MAX, REMOVED_MAX
from raft.pb import peer_pb2 as pb
from raft.transport.codec import (
    ADDRESSES_MAX,
    HANDSHAKE_BYTES_MAX,
    NAME_CHARS_MAX,
    PROTOCOL_VERSION,
    CodecError,
)
from raft.transport.handshake import reason_of
from raft.transport.interface import (
    APPLICATION_BYTES_MAX,
    URL_CHARS_MAX,
    ClusterDescription,
    ClusterNotReady,
    ClusterUnreachable,
    DescribedMember,
    JoinRefused,
    JoinRequest,
    MemberEmpty,
    NotQuorumlog,
)
from raft.transport.options import DESCRIBE_PATH, JOIN_PATH, LocalMember, TransportOptions, open_channel

_MEMBER_BYTES_MAX: Final = 32 + ADDRESSES_MAX * (4 * URL_CHARS_MAX + 4)
DESCRIPTION_BYTES_MAX: Final = (
    2 * MEMBERS_MAX * _MEMBER_BYTES_MAX + 8 * REMOVED_MAX + APPLICATION_BYTES_MAX + 1024
)
"""Size of a reply with the largest description."""

_NOT_READY: Final = "this member does not know its cluster yet"
"""Distinguishes this response from gRPC's own UNAVAILABLE."""

_NO_ANSWER: Final = frozenset({ngrpc.StatusCode.UNAVAILABLE, ngrpc.StatusCode.DEADLINE_EXCEEDED})

_TEXT_CHARS_MAX: Final = 500
"""Length limit for a refusal message, which is untrusted."""

type _Context = ngrpc.ServerContext

type JoinHandler = Callable[[JoinRequest], Awaitable[ClusterDescription | None]]
"""Returns the cluster including the new member, or None on a non-leader. Raises JoinRefused."""


class DescribeService:
    """Serves the Describe and Join RPCs."""

    def __init__(self, own: LocalMember, describe: Callable[[], ClusterDescription | None]) -> None:
        self._own = own
        self._describe = describe
        self.on_join: JoinHandler | None = None

    async def serve(self, request: bytes, context: _Context) -> bytes:
        try:
            version, cluster_id = decode_describe_request(request)
        except CodecError as error:
            await context.abort(ngrpc.StatusCode.INVALID_ARGUMENT, str(error))
        if refused := self._mismatch(version, cluster_id or self._own.cluster_id):
            return encode_describe_reply(refused)
        description = self._describe()
        if description is None:
            await context.abort(ngrpc.StatusCode.UNAVAILABLE, _NOT_READY)
        return encode_describe_reply(description)

    async def serve_join(self, data: bytes, context: _Context) -> bytes:
        try:
            version, request = _decode_join_request(data)
        except CodecError as error:
            await context.abort(ngrpc.StatusCode.INVALID_ARGUMENT, str(error))
        return encode_describe_reply(self._mismatch(version, request.cluster_id) or await self._join(request))

    async def _join(self, request: JoinRequest) -> ClusterDescription | Refused:
        if self.on_join is None:
            return Refused(pb.REFUSAL_NOT_LEADER, "it does not accept join requests")
        try:
            return await self.on_join(request) or Refused(pb.REFUSAL_NOT_LEADER, "it does not lead")
        except JoinRefused as error:
            return Refused(pb.REFUSAL_JOIN, str(error))

    def _mismatch(self, version: int, cluster_id: int) -> Refused | None:
        if version != PROTOCOL_VERSION:
            text = f"this member speaks version {PROTOCOL_VERSION} of the peer protocol"
            return Refused(pb.REFUSAL_PROTOCOL_VERSION, text)
        if cluster_id != self._own.cluster_id:
            text = f"this member belongs to cluster {self._own.cluster_id:x}, not {cluster_id:x}"
            return Refused(pb.REFUSAL_CLUSTER_ID, text)
        return None


async def describe_cluster(
    address: str, *, timeout_s: float, options: TransportOptions | None = None
) -> ClusterDescription:
    """Fetch the cluster description from the member at host:port. Raises ClusterUnreachable, ClusterNotReady,
    NotQuorumlog."""
    return await _call(
        address, DESCRIBE_PATH, encode_describe_request(0), timeout_s, options or TransportOptions()
    )


async def ask_to_join(
    address: str, request: JoinRequest, *, timeout_s: float, options: TransportOptions
) -> ClusterDescription:
    """Ask the member at host:port to add an empty member. Raises JoinRefused if the leader has not added it,
    and any error of `describe_cluster`."""
    message = pb.JoinRequest(
        protocol_version=PROTOCOL_VERSION,
        cluster_id=request.cluster_id,
        name=request.name,
        peer_urls=request.peer_urls,
        incarnation=request.incarnation,
        labels=None if request.labels is None else encode_labels(request.labels),
        token_digest=request.token_digest,
    )
    return await _call(address, JOIN_PATH, message.SerializeToString(), timeout_s, options)


async def _call(
    address: str, path: str, request: bytes, timeout_s: float, options: TransportOptions
) -> ClusterDescription:
    limit = "grpc.max_receive_message_length"
    arguments: list[tuple[str, Any]] = [x for x in options.client_arguments() if x[0] != limit]
    arguments.append((limit, DESCRIPTION_BYTES_MAX))
    async with open_channel(address, options, arguments) as channel:
        ask: Any = channel.unary_unary(path, None, None)
        try:
            data = await ask(request, timeout=timeout_s)
        except ngrpc.AioRpcError as error:
            raise _failure(address, error, timeout_s) from error
    try:
        reply = decode_describe_reply(data)
    except CodecError as error:
        raise NotQuorumlog(f"{address}: {error}; is it the peer address of a member?") from error
    if not isinstance(reply, Refused):
        return reply
    text = reply.text[:_TEXT_CHARS_MAX]
    match reply.refusal:
        case pb.REFUSAL_EMPTY:
            empty = pb.DescribeReply.FromString(data).empty
            raise MemberEmpty(f"{address}: {text}", empty.cluster_id, empty.node_id)
        case pb.REFUSAL_JOIN:
            raise JoinRefused(text)
        case pb.REFUSAL_NOT_LEADER:
            raise ClusterNotReady(f"{address}: {text}")
    raise NotQuorumlog(f"{address}: refused: {text}")


def _failure(
    address: str, error: ngrpc.AioRpcError, timeout_s: float
) -> ClusterUnreachable | ClusterNotReady | NotQuorumlog:
    code, details = error.code(), error.details() or ""
    if code is ngrpc.StatusCode.UNAVAILABLE and details == _NOT_READY:
        return ClusterNotReady(f"{address}: {_NOT_READY}; try again, or ask another member")
    if code is ngrpc.StatusCode.DEADLINE_EXCEEDED:
        return ClusterUnreachable(f"{address}: no answer within {timeout_s:g} s")
    # gRPC mentions http1 if the server speaks only HTTP/1.1.
    if code in _NO_ANSWER and "http1" not in details.lower():
        return ClusterUnreachable(f"{address}: {reason_of(error)}")
    text = reason_of(error)[:_TEXT_CHARS_MAX]
    return NotQuorumlog(f"{address}: no member answers there ({text}); is it the peer address of a member?")


@dataclass(frozen=True, slots=True)
class Refused:
    """A reply that carries a refusal instead of a description."""

    refusal: int
    text: str


def encode_describe_request(cluster_id: int) -> bytes:
    request = pb.DescribeRequest(protocol_version=PROTOCOL_VERSION, cluster_id=cluster_id)
    return request.SerializeToString()


def decode_describe_request(data: bytes) -> tuple[int, int]:
    """Return the protocol version and the cluster id. Raises CodecError."""
    try:
        request = pb.DescribeRequest.FromString(data)
    except DecodeError as error:
        raise CodecError("malformed Describe request") from error
    return request.protocol_version, request.cluster_id


def _decode_join_request(data: bytes) -> tuple[int, JoinRequest]:
    """Return the protocol version and the request. Raises CodecError."""
    if len(data) > HANDSHAKE_BYTES_MAX:
        raise CodecError(f"a request of {len(data)} bytes; the limit is {HANDSHAKE_BYTES_MAX}")
    try:
        body = pb.JoinRequest.FromString(data)
        labels = decode_labels(body.labels) if body.HasField("labels") else None
    except (DecodeError, ValueError) as error:
        raise CodecError("malformed Join request") from error
    if not body.incarnation or not 0 < len(body.name) <= NAME_CHARS_MAX:
        raise CodecError(f"joining needs an incarnation, and a name of 1 to {NAME_CHARS_MAX} characters")
    request = JoinRequest(
        body.cluster_id, body.name, tuple(body.peer_urls), body.incarnation, labels, body.token_digest
    )
    return body.protocol_version, request


def encode_describe_reply(reply: ClusterDescription | Refused) -> bytes:
    if isinstance(reply, Refused):
        refused = pb.DescribeReply(refusal=reply.refusal, text=reply.text)  # type: ignore[arg-type]  # ints
        return refused.SerializeToString()
    cluster = pb.ClusterDescription(
        cluster_id=reply.cluster_id,
        members=_encode_members(reply.members),
        initial=_encode_members(reply.initial),
        removed=reply.removed,
        application=reply.application,
        is_founding=reply.is_founding,
        leader=reply.leader,
        applied_index=reply.applied_index,
        state_bytes=reply.state_bytes,
    )
    return pb.DescribeReply(cluster=cluster).SerializeToString()


def decode_describe_reply(data: bytes) -> ClusterDescription | Refused:
    """Decode the reply to Describe or Join. Raises CodecError."""
    if len(data) > DESCRIPTION_BYTES_MAX:
        raise CodecError(f"a description of {len(data)} bytes; the limit is {DESCRIPTION_BYTES_MAX}")
    try:
        reply = pb.DescribeReply.FromString(data)
    except DecodeError as error:
        raise CodecError("malformed cluster description") from error
    if reply.refusal:
        return Refused(int(reply.refusal), reply.text)
    if not reply.HasField("cluster"):
        raise CodecError("neither a description nor a refusal")
    cluster = reply.cluster
    try:
        return ClusterDescription(
            cluster_id=cluster.cluster_id,
            members=_decode_members(cluster.members),
            initial=_decode_members(cluster.initial),
            removed=tuple(cluster.removed),
            application=cluster.application,
            is_founding=cluster.is_founding,
            leader=cluster.leader,
            applied_index=cluster.applied_index,
            state_bytes=cluster.state_bytes,
        )
    except ValueError as error:
        raise CodecError(f"invalid cluster description: {error}") from error


def _encode_members(members: Sequence[DescribedMember]) -> list[pb.DescribedMember]:
    return [
        pb.DescribedMember(
            node_id=member.node_id,
            peer_urls=member.peer_urls,
            is_learner=member.is_learner,
            incarnation=member.incarnation,
        )
        for member in members
    ]


def _decode_members(members: Iterable[pb.DescribedMember]) -> tuple[DescribedMember, ...]:
    return tuple(
        [DescribedMember(x.node_id, tuple(x.peer_urls), x.is_learner, x.incarnation) for x in members]
    )
