"""Calls to one member without the client library, and so without its retries and probes."""

from contextlib import asynccontextmanager

import ngrpc
from kvstore.pb import rpc_pb2, session_pb2
from tests.support.kvstore.auth import PASSWORD


def _call(channel, method, metadata=(), deadline_s=30, **fields):
    service, _, name = method.partition("/")
    package = "quorumlogpb" if service == "Sessions" else "etcdserverpb"
    messages, name = (session_pb2, "SessionsOpen") if name == "Open" else (rpc_pb2, name)
    request, response = getattr(messages, f"{name}Request"), getattr(messages, f"{name}Response")
    send = channel.unary_unary(f"/{package}.{method}", request.SerializeToString, response.FromString)
    return send(request(**fields), timeout=deadline_s, metadata=metadata)


async def log_in(cluster, endpoint):
    """Return a token of the user root, or "" if the cluster has no users."""
    if not cluster.settings.has_users:
        return ""
    async with ngrpc.insecure_channel(endpoint) as channel:
        return (await _call(channel, "Auth/Authenticate", name="root", password=PASSWORD)).token


@asynccontextmanager
async def plain_calls(cluster, machine):
    """Yield a function that calls a method, such as "KV/Put", with metadata and the fields of its request."""
    token = await log_in(cluster, machine.endpoint)
    login = [("token", token)] if token else []
    async with ngrpc.insecure_channel(machine.endpoint) as channel:
        yield lambda method, metadata=(), **fields: _call(channel, method, [*login, *metadata], **fields)
