"""Delays acknowledging a change until the other members have applied it.

While authentication is disabled and no alarm is active, a member admits writes based on its local state.
Enabling either therefore takes effect on a member only once that member applies it. That includes the leader:
a follower may apply its own write before any other member knows that the write is committed.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from kvstore.errors import applied_fault
from kvstore.server.requests.calls import Call
from kvstore.server.requests.context import ApiContext
from kvstore.snapshots import queries
from raft import QueryFailed

logger = logging.getLogger(__name__)

POLL_S: Final = 0.02


async def wait_propagated(context: ApiContext, call: Call, change: str) -> None:
    """Wait until the other members have applied all that this member has. Only the leader must confirm:
    followers get one election timeout, so that a minority cannot block the call. `change` describes the
    change in error messages. Raises ApiError."""
    replica, settings = context.replica, context.settings
    query, timeout_s = queries.applied_query(context.store.applied_index), settings.request_timeout_s
    connected = replica.status().connected
    polls = {
        member: asyncio.create_task(
            _poll(partial(replica.query_member, member, [query], timeout_s=timeout_s))
        )
        for member in replica.members
        if member != replica.node_id
    }

    def has_applied(member: int) -> bool:
        return member == replica.node_id or (
            member in polls and polls[member].done() and polls[member].result()
        )

    now_s, left_s = asyncio.get_running_loop().time, call.time_left_s()
    started_s, limit_s = now_s(), timeout_s if left_s is None else min(timeout_s, left_s / 2)
    try:
        if reachable := [poll for member, poll in polls.items() if member in connected]:
            await asyncio.wait(reachable, timeout=min(limit_s, settings.election_timeout_s))
        while not has_applied(replica.leader):  # the leader may change meanwhile
            if now_s() >= started_s + limit_s:
                raise applied_fault(f"{change}, but the leader has not confirmed that it enforces this yet")
            await asyncio.sleep(POLL_S)
    finally:
        for member, poll in polls.items():
            if poll.cancel():
                logger.warning("%s, but member %x has not confirmed that it enforces this", change, member)


async def _poll(query: Callable[[], Awaitable[list[bytes]]]) -> bool:
    """Poll a member until it has applied the queried index, then return True."""
    while True:
        try:
            if await query() != [queries.BEHIND]:
                return True
        except QueryFailed as error:
            logger.debug("cannot find out what a member has applied: %s", error)
        await asyncio.sleep(POLL_S)
