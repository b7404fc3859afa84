"""The gate for kinds of commands that a member may not know, while the members are upgraded one by one.

If a member ignored a command that the others apply, its state would differ from theirs permanently. So the
configuration, which each member has in its log, lists the kinds above `FIRST_KINDS_MAX` that the log may
hold (ADR 0018):

    published    At startup each member publishes which kinds it knows (PublishRequest).
    allowed      A kind is added to that list once all members that have ever run know it: by the first
                 request that needs it, or else by kvstore.tasks.features.
    unknown      A member stops at a command that it does not know (kvstore.storage.errors.CommandUnknown).

So a member that is added or downgraded in the moment in which a kind is allowed may stop, but its state never
differs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from kvstore.commands import COMMON_KINDS_MAX, CommandKind
from kvstore.errors import TIMEOUT, ApiError, Code
from kvstore.replica import Replica
from kvstore.store import Store

FIRST_PUBLICATION_S: Final = 2.0
"""A request waits this long for members that have not published anything yet. In a new cluster they are about
to."""
FIRST_PUBLICATION_POLL_S: Final = 0.05


class Member(Protocol):
    """What these functions need of an ApiContext."""

    @property
    def store(self) -> Store: ...

    @property
    def replica(self) -> Replica: ...


def started_members(member: Member) -> list[int]:
    """Return the ids of the members that have ever run. The others have no release yet, so they delay no
    feature, like a member that is added later."""
    replica = member.replica
    seen = {replica.node_id, *replica.status().connected, *member.store.published_members()}
    return [member_id for member_id, info in replica.members.items() if info.incarnation or member_id in seen]


def can_allow(member: Member, kind: CommandKind) -> bool:
    """Return whether `kind` may be allowed although no request needs it: every member has published it, and
    has space for the new log segment that this may start."""
    published = member.store.published_members()
    return all(
        each in published and kind in published[each].command_kinds and not published[each].shortage
        for each in started_members(member)
    )


def unaware_members(member: Member, kind: CommandKind) -> list[str]:
    """Return the names of the members for which a command of `kind` must wait.

    None lacks a common kind, whatever its record says: a member that is down can only return with a release
    that passes the peer handshake.
    """
    if kind <= COMMON_KINDS_MAX:
        return []
    published = member.store.published_members()
    return [
        published[each].name if each in published else f"{each:x}"
        for each in started_members(member)
        if each not in published or kind not in published[each].command_kinds
    ]


async def allow(
    member: Member, kind: CommandKind, lock: asyncio.Lock, timeout_s: Callable[[], float]
) -> None:
    """Return when the log may hold commands of `kind`. `timeout_s` returns how long each wait may take from
    now on. Raises ApiError, RaftError.

    A member's requests for one kind share `lock`, so that a crowd of them makes one membership change. If its
    holder fails or is cancelled, the next takes over.
    """
    replica = member.replica
    if kind in replica.command_kinds:
        return
    await replica.read_barrier(timeout_s=timeout_s())
    await _check_known(member, kind, timeout_s())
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


async def _check_known(member: Member, kind: CommandKind, timeout_s: float) -> None:
    """Raise ApiError unless all members know `kind`, after a brief wait for those that have published
    nothing. Call it after a read barrier."""
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + min(FIRST_PUBLICATION_S, timeout_s / 2)
    while unaware := unaware_members(member, kind):
        if now_s() >= end_s or member.store.published_members().keys() >= {*started_members(member)}:
            names = ", ".join(unaware)
            raise ApiError(
                Code.FAILED_PRECONDITION,
                f"etcdserver: not capable: {names} must be upgraded first, to support this request",
            )
        await asyncio.sleep(FIRST_PUBLICATION_POLL_S)
