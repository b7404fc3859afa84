"""Gates new command kinds, which some members may not support during a rolling upgrade.

If a member ignored a command that the others apply, its state would diverge permanently. The configuration,
which is in every member's log, therefore lists the kinds above `FIRST_KINDS_MAX` that the log may contain
(ADR 0018):

1. At startup, each member publishes the kinds that it supports (PublishRequest).
2. A kind is *allowed*, or added to that list, once every member that has ever run supports it. The first
   request that needs the kind does this, unless kvstore.tasks.features already has.
3. A member that still encounters an unsupported command stops (kvstore.storage.errors.CommandUnknown).

A member that is added or downgraded just as a kind is allowed may stop, but its state never diverges.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from kvstore.commands import COMMON_KINDS_MAX, CommandKind
from kvstore.errors import TIMEOUT, ApiError, Code
from kvstore.replica import Replica
from kvstore.store import Store

FIRST_PUBLICATION_S: Final = 2.0
"""How long a request waits for members to publish their supported kinds, as in a newly started cluster."""
FIRST_PUBLICATION_POLL_S: Final = 0.05


class Member(Protocol):
    """The subset of ApiContext that this module uses."""

    @property
    def store(self) -> Store: ...

    @property
    def replica(self) -> Replica: ...


def started_members(member: Member) -> list[int]:
    """Return the ids of the members that have ever run. A member that has never run has no known release, so
    it does not hold back any feature. Neither does a member that is added later."""
    replica = member.replica
    known_ids = {replica.node_id, *replica.status().connected, *member.store.published_members()}
    return [
        member_id for member_id, info in replica.members.items() if info.incarnation or member_id in known_ids
    ]


def can_allow(member: Member, kind: CommandKind) -> bool:
    """Return whether `kind` may be allowed before any request needs it. Every member must support it, and
    have disk space for the new log segment that the change may create."""
    published = member.store.published_members()
    return all(
        node_id in published and kind in published[node_id].command_kinds and not published[node_id].shortage
        for node_id in started_members(member)
    )


def members_without_support(member: Member, kind: CommandKind) -> list[str]:
    """Return the names of the members that do not support `kind` yet.

    Every member supports the common kinds, whatever it has published: a member that is down can only rejoin
    with a release that passes the peer handshake.
    """
    if kind <= COMMON_KINDS_MAX:
        return []
    published = member.store.published_members()
    return [
        published[node_id].name if node_id in published else f"{node_id:x}"
        for node_id in started_members(member)
        if node_id not in published or kind not in published[node_id].command_kinds
    ]


async def allow(
    member: Member, kind: CommandKind, lock: asyncio.Lock, timeout_s: Callable[[], float]
) -> None:
    """Wait until the log may contain commands of `kind`. `timeout_s` is called to get the timeout of each
    wait. Raises ApiError, RaftError.

    A member's requests for one kind share `lock`, so that concurrent requests cause a single membership
    change. If the holder fails or is cancelled, the next request takes over.
    """
    replica = member.replica
    if kind in replica.command_kinds:
        return
    await replica.read_barrier(timeout_s=timeout_s())
    await _check_supported(member, kind, timeout_s())
    try:
        async with asyncio.timeout(timeout_s()):
            await lock.acquire()
    except TimeoutError:
        raise TIMEOUT.error() from None
    try:
        if kind not in replica.command_kinds:
            await replica.allow_command_kind(kind, timeout_s=timeout_s())
            await replica.read_barrier(timeout_s=timeout_s())
    finally:
        lock.release()


async def _check_supported(member: Member, kind: CommandKind, timeout_s: float) -> None:
    """Raise ApiError unless all members support `kind`, waiting briefly for members that have not published
    yet. Call this after a read barrier."""
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + min(FIRST_PUBLICATION_S, timeout_s / 2)
    while outdated := members_without_support(member, kind):
        if now_s() >= end_s or member.store.published_members().keys() >= {*started_members(member)}:
            names = ", ".join(outdated)
            raise ApiError(
                Code.FAILED_PRECONDITION,
                f"etcdserver: not capable: {names} must be upgraded to support this request",
            )
        await asyncio.sleep(FIRST_PUBLICATION_POLL_S)
