"""Parses a node's response, in gRPC or JSON, and summarizes it."""

import json
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.message import DecodeError, Message

from kvstore.checking.describe import data_text, shown
from kvstore.pb import rpc_pb2
from quorumlog_cli.testing.requests import Keys, Request, join_truncated, keys_written_by

_TYPES: Final[dict[str, type[Message]]] = {
    "range": rpc_pb2.RangeResponse,
    "put": rpc_pb2.PutResponse,
    "delete_range": rpc_pb2.DeleteRangeResponse,
    "txn": rpc_pb2.TxnResponse,
    "watch": rpc_pb2.WatchResponse,
    "lease_grant": rpc_pb2.LeaseGrantResponse,
    "lease_keep_alive": rpc_pb2.LeaseKeepAliveResponse,
    "lease_revoke": rpc_pb2.LeaseRevokeResponse,
    "lease_time_to_live": rpc_pb2.LeaseTimeToLiveResponse,
}


@dataclass(frozen=True)
class Response:
    """A whole response, or one message of a stream."""

    request: Request
    body: bytes
    status: str = ""
    """The error in gRPC's trailers or in HTTP's status line, if there is one."""

    @cached_property
    def error(self) -> str:
        """The error message, or "" if the request succeeded."""
        error = self._json.get("error")
        return str((error.get("message") if isinstance(error, dict) else error) or self.status)

    @cached_property
    def message(self) -> Any:
        """The response as protobuf. None for an error, and for operations whose results are not decoded."""
        request, response_type = self.request, _TYPES.get(self.request.operation)
        if response_type is not None and not self.error and not request.path.endswith("/RangeStream"):
            with suppress(DecodeError, json_format.ParseError):
                if request.is_grpc:
                    return response_type.FromString(self.body)
                fields = self._json.get("result", self._json)
                return json_format.ParseDict(fields, response_type(), ignore_unknown_fields=True)
        return None

    @cached_property
    def _json(self) -> dict[str, Any]:
        with suppress(ValueError):
            if not self.request.is_grpc and isinstance(fields := json.loads(self.body), dict):
                return fields
        return {}

    @property
    def has_events(self) -> bool:
        return self.request.operation == "watch" and self.message is not None and bool(self.message.events)

    @property
    def revision(self) -> int:
        """The store's revision, or 0 if the response does not include it."""
        return 0 if self.message is None else int(self.message.header.revision)

    @property
    def written_keys(self) -> list[Keys]:
        """The keys that the request put or deleted. For a txn, this covers only the branch taken."""
        if self.message is None:
            return []
        if self.request.operation == "txn":
            txn = self.request.message
            return keys_written_by(*(txn.success if self.message.succeeded else txn.failure))
        return self.request.written_keys

    def __str__(self) -> str:
        """Return the result, but no values."""
        message = self.message
        if message is None:
            return f"error: {shown(self.error)}" if self.error else "ok"
        match self.request.operation:
            case "watch":
                return _watch_text(message)
            case "lease_grant" | "lease_keep_alive" | "lease_time_to_live":
                return f"lease {message.ID:x}, TTL {message.TTL}"
            case "range":
                result = f"found {message.count}"
            case "delete_range":
                result = f"deleted {message.deleted}"
            case "txn":
                result = "succeeded" if message.succeeded else "comparison failed"
            case _:
                result = "ok"
        return f"{result}, revision {self.revision}"


def _watch_text(message: rpc_pb2.WatchResponse) -> str:
    if message.compact_revision:
        return f"cancelled: compacted up to revision {message.compact_revision}"
    if message.canceled:
        return f"cancelled: {shown(message.cancel_reason) or 'as requested'}"
    if message.events:
        events = [f"{'delete' if e.type else 'put'} {data_text(e.kv.key)}" for e in message.events]
        return f"event {join_truncated(events)}, revision {message.events[-1].kv.mod_revision}"
    return f"{'created' if message.created else 'progress'}, revision {message.header.revision}"
