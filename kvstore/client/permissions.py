"""Determines which keys a client's user may read, and whether the server would accept its writes."""

from collections.abc import Iterable
from contextlib import suppress

from kvstore.client.auth import Auth
from kvstore.client.connection import HISTORY_READABLE, REQUIRE_LEADER
from kvstore.client.errors import NothingWritten, OutcomeUnknown, RequestRefused, Unavailable
from kvstore.client.failover import Failover
from kvstore.client.interface import BasicClient
from kvstore.client.operations import Operation, Txn
from kvstore.key_ranges import EVERY_KEY_FROM, KeyRange
from kvstore.pb.history_pb2 import HistoryReadableRequest


async def has_unreadable_keys(calls: Failover, revision: int, timeout_s: float) -> bool:
    """Return whether the server reports that `revision` changed a key that the user may not read. etcd
    cannot report it."""
    request = HistoryReadableRequest(revision=revision)
    try:
        return not (await calls.read(HISTORY_READABLE, request, timeout_s, REQUIRE_LEADER)).readable
    except RequestRefused as error:
        if error.code != "UNIMPLEMENTED":
            raise
        return False


async def readable_ranges(auth: Auth, user: str) -> list[KeyRange]:
    """Return the ranges that `user` may read, sorted and non-overlapping."""
    granted: list[KeyRange] = []
    for role in (await auth.user_get(user)).names:
        granted += (
            (perm.key or b"\0", perm.range_end or perm.key + b"\0")
            for perm in (await auth.role_get(role)).permissions
            if perm.access != "write"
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


async def probe(
    client: BasicClient,
    writes: Iterable[Operation],
    *,
    repair: bool = False,
    timeout_s: float | None = None,
) -> None:
    """Raise RequestRefused if the server would reject `writes` as too large or not permitted.

    The server checks both branches of a txn, so the writes are placed in a branch that is never taken.
    """
    try:
        with suppress(NothingWritten):  # the txn was still accepted
            await client.txn(Txn(failure=tuple(writes)), repair=repair, timeout_s=timeout_s)
    except OutcomeUnknown as error:  # the txn changes nothing either way
        raise Unavailable(error.message, code=error.code, endpoint=error.endpoint) from None
