"""What a write did, and how an error about the ack policy reports it. The server and the client share this.

A gRPC error has no response, so the response travels in a trailer if it is small. A txn's branch always does.
"""

import binascii
from collections.abc import Mapping
from typing import Final

from google.protobuf.message import DecodeError, Message

from kvstore.pb.rpc_pb2 import DeleteRangeResponse, TxnResponse

SUCCEEDED_TRAILER: Final = "quorumlog-succeeded"
"""Whether a txn's comparisons held: `true` or `false`."""
RESPONSE_TRAILER: Final = "quorumlog-response"
"""The serialized response, in base64."""

RESPONSE_BYTES_MAX: Final = 2048
"""The largest response in a trailer. By default, nginx accepts 4 KiB of headers in all."""


def has_written(result: object) -> bool:
    """Return whether a write with this result changed anything. A delete or a txn may change nothing."""
    if isinstance(result, TxnResponse):
        return any(
            op.HasField("response_put")
            or has_written(op.response_delete_range)
            or has_written(op.response_txn)
            for op in result.responses
        )
    return result.deleted > 0 if isinstance(result, DeleteRangeResponse) else True


def response_trailers(response: Message) -> tuple[tuple[str, str], ...]:
    trailers = []
    if isinstance(response, TxnResponse):
        trailers.append((SUCCEEDED_TRAILER, "true" if response.succeeded else "false"))
    if response.ByteSize() <= RESPONSE_BYTES_MAX:
        encoded = binascii.b2a_base64(response.SerializeToString(), newline=False)
        trailers.append((RESPONSE_TRAILER, encoded.decode()))
    return tuple(trailers)


def parse_succeeded(trailers: Mapping[str, str]) -> bool | None:
    return {"true": True, "false": False}.get(trailers.get(SUCCEEDED_TRAILER, ""))


def parse_response(trailers: Mapping[str, str], response_type: type[Message]) -> Message | None:
    """Return the response in an error's trailers; None if it is missing or malformed."""
    try:
        return response_type.FromString(binascii.a2b_base64(trailers[RESPONSE_TRAILER], strict_mode=True))
    except KeyError, ValueError, DecodeError:
        return None
