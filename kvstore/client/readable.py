"""Which keys the user of a client may read, by its roles. Every user may look up its own."""

from __future__ import annotations

from kvstore.client import connection as wire
from kvstore.client.failover import Failover
from kvstore.key_ranges import EVERY_KEY_FROM, KeyRange
from kvstore.pb import rpc_pb2
from kvstore.pb.auth_pb2 import Permission


async def readable_ranges(calls: Failover, user: str, timeout_s: float) -> list[KeyRange]:
    """Return ranges in ascending order that do not overlap."""
    granted: list[KeyRange] = []
    for name in (await calls.read(wire.USER_GET, rpc_pb2.AuthUserGetRequest(name=user), timeout_s)).roles:
        role = await calls.read(wire.ROLE_GET, rpc_pb2.AuthRoleGetRequest(role=name), timeout_s)
        granted += (
            (each.key or b"\0", each.range_end or each.key + b"\0")
            for each in role.perm
            if each.permType != Permission.WRITE
        )
    merged: list[KeyRange] = []
    for key, end in sorted(granted):
        if merged and merged[-1][1] == EVERY_KEY_FROM:
            break
        if not merged or merged[-1][1] < key:
            merged.append((key, end))
        elif end == EVERY_KEY_FROM or merged[-1][1] < end:
            merged[-1] = merged[-1][0], end
    return merged
