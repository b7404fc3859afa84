"""Parses a client's request to a node, in gRPC or JSON, and a call to a participant."""

import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from google.protobuf import json_format
from google.protobuf.message import DecodeError, Message

from kvstore.checking.describe import keys_text, shown
from kvstore.checking.history import is_in_range
from kvstore.pb import election_pb2, lock_pb2, rpc_pb2

OTHER: Final = "other"
"""The operation of every request that `OPERATIONS` does not list, such as coordinator requests."""
KEYS_SHOWN: Final = 3
CALL: Final = "call"
"""The operation of every call to a service."""


class Operation(NamedTuple):
    request_type: type[Message]
    grpc_method: str
    json_route: str


OPERATIONS: Final = {
    "range": Operation(rpc_pb2.RangeRequest, "Range", "kv/range"),
    "put": Operation(rpc_pb2.PutRequest, "Put", "kv/put"),
    "delete_range": Operation(rpc_pb2.DeleteRangeRequest, "DeleteRange", "kv/deleterange"),
    "txn": Operation(rpc_pb2.TxnRequest, "Txn", "kv/txn"),
    "compact": Operation(rpc_pb2.CompactionRequest, "Compact", "kv/compaction"),
    "watch": Operation(rpc_pb2.WatchRequest, "Watch", "watch"),
    "lease_grant": Operation(rpc_pb2.LeaseGrantRequest, "LeaseGrant", "lease/grant"),
    "lease_keep_alive": Operation(rpc_pb2.LeaseKeepAliveRequest, "LeaseKeepAlive", "lease/keepalive"),
    "lease_revoke": Operation(rpc_pb2.LeaseRevokeRequest, "LeaseRevoke", "lease/revoke"),
    "lease_time_to_live": Operation(rpc_pb2.LeaseTimeToLiveRequest, "LeaseTimeToLive", "lease/timetolive"),
    "lease_leases": Operation(rpc_pb2.LeaseLeasesRequest, "LeaseLeases", "lease/leases"),
    "lock": Operation(lock_pb2.LockRequest, "Lock", "lock/lock"),
    "unlock": Operation(lock_pb2.UnlockRequest, "Unlock", "lock/unlock"),
    "campaign": Operation(election_pb2.CampaignRequest, "Campaign", "election/campaign"),
    "proclaim": Operation(election_pb2.ProclaimRequest, "Proclaim", "election/proclaim"),
    "leader": Operation(election_pb2.LeaderRequest, "Leader", "election/leader"),
    "observe": Operation(election_pb2.LeaderRequest, "Observe", "election/observe"),
    "resign": Operation(election_pb2.ResignRequest, "Resign", "election/resign"),
}

_BY_GRPC_METHOD: Final = {op.grpc_method: name for name, op in OPERATIONS.items()} | {"RangeStream": "range"}
_BY_JSON_PATH: Final = {
    f"/{version}/{prefix}{op.json_route}": name
    for name, op in OPERATIONS.items()
    for version in ("v3", "v3beta")
    for prefix in (("", "kv/") if name.startswith("lease_") else ("",))
}


class Keys(NamedTuple):
    """A key, or a range of keys as in etcd."""

    key: bytes
    range_end: bytes = b""

    def includes(self, key: bytes) -> bool:
        return is_in_range(key, *self) if self.range_end else key == self.key

    def overlaps(self, other: Keys) -> bool:
        return self.includes(other.key) or other.includes(self.key)


@dataclass(frozen=True)
class Request:
    """An HTTP/1.1 request, or one message of a gRPC call."""

    method: str
    """The HTTP/1.1 method, or "" for gRPC."""
    path: str
    body: bytes

    @property
    def is_grpc(self) -> bool:
        return not self.method

    @property
    def operation(self) -> str:
        if self.is_grpc:  # the service does not matter: a write in a session is still a put
            return _BY_GRPC_METHOD.get(self.path.rpartition("/")[2], OTHER)
        return _BY_JSON_PATH.get(self.path, OTHER)

    @property
    def is_probe(self) -> bool:
        """Whether this is a client's own background request: a node check, lock check or session opening."""
        if self.is_grpc and self.operation == "range":  # a lock checks its ownership at each lease renewal
            return bool(self.message.max_create_revision) and self.message.limit == 2
        if self.is_grpc:
            return not self.body and self.operation == OTHER
        return (self.method, self.path) == ("GET", "/v1/ready")

    @property
    def controls_watch(self) -> bool:
        """Whether the request cancels a watch or requests its progress, rather than creating a watch."""
        return self.operation == "watch" and not self.message.HasField("create_request")

    @property
    def is_serializable(self) -> bool:
        """Whether the request only reads, and allows a stale result."""
        reads = [part for part in self._parts if isinstance(part, rpc_pb2.RangeRequest)]
        return bool(reads) and all(read.serializable for read in reads) and not self.written_keys

    @cached_property
    def message(self) -> Any:
        """The request as protobuf. It is empty if the body is invalid, and None for `OTHER`."""
        if self.operation not in OPERATIONS:
            return None
        request_type = OPERATIONS[self.operation].request_type
        with suppress(DecodeError, json_format.ParseError, ValueError, TypeError, RecursionError):
            if self.is_grpc:
                return request_type.FromString(self.body)
            first, _ = json.JSONDecoder().raw_decode(self.body.decode("utf-8-sig").lstrip())
            return json_format.ParseDict(first, request_type(), ignore_unknown_fields=True)
        return request_type()

    @property
    def keys(self) -> list[Keys]:
        """The keys that the request reads, compares, writes or watches, and any lock or election name."""
        return _extract_keys(self._parts)

    @property
    def written_keys(self) -> list[Keys]:
        """The keys that the request puts or deletes. For a txn, this covers both branches."""
        return [] if self.message is None else keys_written_by(self.message)

    @property
    def leases(self) -> set[int]:
        """The ids of the leases that the request refers to."""
        return {getattr(part, name, 0) for part in self._parts for name in ("ID", "lease")} - {0}

    @cached_property
    def _parts(self) -> list[Message]:
        return [] if self.message is None else list(_walk(self.message))

    def __str__(self) -> str:
        """Return the operation and its keys, but no values."""
        if self.operation == OTHER:
            return shown(f"{self.method} {self.path}".strip())
        operation = f"serializable {self.operation}" if self.is_serializable else self.operation
        return f"{operation} {join_truncated([keys_text(*keys) for keys in self.keys])}".strip()


def join_truncated(items: Sequence[str]) -> str:
    """Join the first few items with commas."""
    return ", ".join([*items[:KEYS_SHOWN], "..."] if len(items) > KEYS_SHOWN else items)


def keys_written_by(*messages: Message) -> list[Keys]:
    """Return the keys of all puts and deletes within these messages."""
    writes = rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest
    return _extract_keys([part for root in messages for part in _walk(root) if isinstance(part, writes)])


def _walk(message: Message) -> Iterator[Message]:
    """Yield a message, and all messages within it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None:
            for child in [value] if isinstance(value, Message) else value:
                yield from _walk(child)


def _extract_keys(parts: list[Message]) -> list[Keys]:
    keys = (
        Keys(key, getattr(part, "range_end", b""))
        for part in parts
        for name in ("name", "key")
        if (key := getattr(part, name, b""))
    )
    return list(dict.fromkeys(keys))


@dataclass(frozen=True)
class Call(Request):
    """An HTTP request to a service. Its `gid` is empty unless it belongs to a transaction."""

    port: int
    gid: str = ""
    trans_type: str = ""
    branch_id: str = ""
    op: str = ""

    @classmethod
    def parse(cls, method: str, path: str, query: Mapping[str, str], body: bytes, port: int) -> Call:
        names = "gid", "trans_type", "branch_id", "op"
        fields = query if "gid" in query else json_fields(body)
        ids = [str(fields.get(name, "")) for name in names]
        return cls(method, path, body, port, *(ids if all(ids) else ()))

    @property
    def operation(self) -> str:
        return CALL

    @property
    def branch(self) -> tuple[str, str]:
        return self.gid, self.branch_id

    @property
    def is_action(self) -> bool:
        """Whether a rollback may follow: the call is a saga or workflow step, a try, or XA's first phase."""
        return self.op in ("action", "try") and self.trans_type != "msg"

    def repeats(self, earlier: Call) -> bool:
        return (self.branch, self.op, self.method) == (earlier.branch, earlier.op, earlier.method)

    def compensates(self, action: Call) -> bool:
        return self.branch == action.branch and self.op in ("compensate", "cancel", "rollback")

    def __str__(self) -> str:
        return shown(f"{self.op or self.method} {self.path}")


class Reply(NamedTuple):
    status: int
    body: bytes = b""
    headers: Sequence[tuple[str, str]] = ()


type Forward = Callable[[], Awaitable[Reply]]
"""Sends a call to its service, even if the caller has disconnected."""


def json_fields(body: bytes) -> dict[str, Any]:
    """Return the fields of a JSON object, or the parameters of a JSON-RPC request. Other bodies have none."""
    with suppress(ValueError, RecursionError):
        match json.loads(body):
            case {"jsonrpc": _, "params": dict(fields)} | dict(fields):
                return fields
    return {}
