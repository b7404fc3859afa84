"""Enables authentication on a cluster of quorumlog or etcd for the duration of one measurement."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import grpc
from google.protobuf.message import Message

from kvstore.key_ranges import prefix_range
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from quorumlog_cli.bench.driver import DriverError

Metadata = tuple[tuple[str, str], ...]

USER = "bench"
TIMEOUT_S = 30.0


@contextmanager
def authenticated(endpoint: str) -> Iterator[Metadata]:
    """Yield the metadata of a user who may read and write only the benchmark's keys. Raises DriverError."""
    password = secrets.token_hex(8)
    key, range_end = prefix_range(b"bench/")
    permission = Permission(permType=Permission.READWRITE, key=key, range_end=range_end)
    with grpc.insecure_channel(endpoint) as channel:

        def call(method: str, request: Message, metadata: Metadata = ()) -> bytes:
            rpc = channel.unary_unary(f"/etcdserverpb.Auth/{method}")
            try:
                return bytes(rpc(request.SerializeToString(), timeout=TIMEOUT_S, metadata=metadata))
            except grpc.RpcError as error:
                raise DriverError(f"{endpoint}: {method}: {error.details()}") from None

        def log_in(name: str) -> Metadata:
            reply = call("Authenticate", pb.AuthenticateRequest(name=name, password=password))
            return (("token", pb.AuthenticateResponse.FromString(reply).token),)

        call("RoleAdd", pb.AuthRoleAddRequest(name=USER))
        call("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=USER, perm=permission))
        for name in ("root", USER):
            call("UserAdd", pb.AuthUserAddRequest(name=name, password=password))
            call("UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=name))
        call("AuthEnable", pb.AuthEnableRequest())
        yield log_in(USER)
        call("AuthDisable", pb.AuthDisableRequest(), log_in("root"))
        for name in ("root", USER):
            call("UserDelete", pb.AuthUserDeleteRequest(name=name))
        call("RoleDelete", pb.AuthRoleDeleteRequest(role=USER))
