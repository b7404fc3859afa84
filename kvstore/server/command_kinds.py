"""Commands that not every release knows, in a cluster whose members are upgraded one by one.

If a member ignored a command that the others apply, its state would differ from theirs permanently. So the
configuration, which each member has in its log, lists the kinds of commands that the log may hold besides
those of the first release, 0.1.0:

    published    At startup each member publishes which kinds it knows (PublishRequest).
    allowed      The first request that needs a kind adds it to that list, if all members that have ever
                 run have published it.
    unknown      Release 0.1.0 ignores commands that it does not know, but it cannot read such a
                 configuration: it gets no further entries, and refuses to start on a log that has it. Later
                 releases stop at a command that they do not know (kvstore.storage.errors.CommandUnknown).

Batches of plain puts use such a kind, and batches of plain txns another (write_batches.py). These are allowed
without a request that needs them, unless a member was upgraded and may be downgraded. So are sessions, unless
a member has ever run a release without them (sessions.py). Batches of other writes came with the same release
as sessions, and are allowed after them. CHECKED commands are allowed when a new cluster enables
authentication, and in any other by `storage upgrade`.

So a member that is added or downgraded in the moment in which a kind is allowed may fall behind or stop, but
its state never differs. Until then every member can be downgraded without harm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from kvstore.commands import CommandKind
from kvstore.errors import TIMEOUT, ApiError, Code
from kvstore.pb.command_pb2 import PublishRequest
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
    """Return whether every member knows `kind`, will not be downgraded to a release that does not, and has
    space: an upgraded member starts a new log segment."""
    if kind == CommandKind.WRITES and CommandKind.SESSION not in member.replica.command_kinds:
        return False
    published = member.store.published_members()
    return all(
        member_id in published
        and kind in published[member_id].command_kinds
        and not published[member_id].may_go_back
        and not (kind == CommandKind.SESSION and published[member_id].predates_sessions)
        and not published[member_id].shortage
        for member_id in started_members(member)
    )


def predates_checked_commands(record: PublishRequest) -> bool:
    """Return whether a member runs a release without CHECKED commands, or has ever run one."""
    return record.predates_checked_commands or CommandKind.CHECKED not in record.command_kinds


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
    await check_known(member, kind, timeout_s())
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
    if kind not in replica.command_kinds:  # a member that runs release 0.1.0 has just become the leader
        raise TIMEOUT.error()


async def check_known(member: Member, kind: CommandKind, timeout_s: float) -> None:
    """Raise ApiError unless all members that have ever run know `kind`. Call it after a read barrier."""
    await check_published(member, lambda each: kind in each.command_kinds, timeout_s)


async def check_published(
    member: Member, is_capable: Callable[[PublishRequest], bool], timeout_s: float
) -> None:
    """The same for any ability that members publish."""
    published = await _published_members(member, timeout_s)
    outdated = [
        published[member_id].name if member_id in published else f"{member_id:x}"
        for member_id in started_members(member)
        if member_id not in published or not is_capable(published[member_id])
    ]
    if outdated:
        raise ApiError(
            Code.FAILED_PRECONDITION,
            f"etcdserver: not capable: {', '.join(outdated)} must be upgraded first, to support this request",
        )


async def _published_members(member: Member, timeout_s: float) -> Mapping[int, PublishRequest]:
    """Return the members' published attributes, after waiting briefly for those that have published none."""
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + min(FIRST_PUBLICATION_S, timeout_s / 2)
    published = member.store.published_members()
    while not set(started_members(member)) <= set(published) and now_s() < end_s:
        await asyncio.sleep(FIRST_PUBLICATION_POLL_S)
        published = member.store.published_members()
    return published
