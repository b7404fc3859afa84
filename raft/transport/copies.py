"""Decides which process is the real member when two run with copies of one data directory (ADR 0044).

Both processes have the same member id and incarnation (the id of the data directory), and differ only in
their run ids. The rule is that **the real member is the process that answers at the member's address.** When
a process with a new run id connects, the receiver probes the member's configured addresses, followed by those
that the current process advertised. The first address in that order that responds decides:

    the new process answers   It is admitted, and the streams of the previous process are closed.
    another process answers   The new process is a copy, and is refused.
    no process answers        The member has moved, so the new process is admitted. It is refused if it is a
                              known copy, or if the previous process is still connected and may just be slow.

A refusal alone does not stop a process, since the refusing member may have stale addresses. The refused
process probes the member's addresses itself, and stops if another process answers (CopyOfMember). A process
that may be a copy does this before dialling any peer. If the member list has since changed to the process's
own address, only that address counts.

This state is kept in memory only. After a restart, a member probes each peer again.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Final, NamedTuple

from raft.core.types import NodeId
from raft.transport.interface import CopyOfMember

KNOWN_COPIES_MAX: Final = 16
"""Maximum run ids of known copies remembered per member."""

type Identify = Callable[[NodeId, int, str], Awaitable[int]]
"""identify(node_id, incarnation, address) returns the run id of the process at `address`, provided that it
has this member id and incarnation. Otherwise, or if there is no prompt response, it returns 0."""


class Refusal(Enum):
    """Why a process is not admitted as a member. The value is the message sent to that process."""

    COPY = (
        "this process runs with a copy of the member's data directory: another one has answered at the "
        "member's address. If the member was to move here, stop the other process, and restart this one"
    )
    CONNECTED = "another process is still connected as this member"


class ProbeReply(NamedTuple):
    """The address that responded to a probe, and the run id of the process there."""

    address: str
    run_id: int


@dataclass(slots=True)
class _Member:
    run_id: int = 0
    advertised: tuple[str, ...] = ()
    copies: deque[int] = field(default_factory=partial(deque, maxlen=KNOWN_COPIES_MAX))


class PeerProcesses:
    """Tracks which process is the real member for each peer. `is_connected` returns whether a member has a
    stream in either direction. `on_replaced` receives a member's new run id, and must close the streams of
    its other processes."""

    def __init__(
        self,
        identify: Identify,
        is_connected: Callable[[NodeId], bool],
        on_replaced: Callable[[NodeId, int], None],
    ) -> None:
        self._identify = identify
        self._is_connected = is_connected
        self._on_replaced = on_replaced
        self._members: dict[NodeId, _Member] = {}

    def is_current(self, node_id: NodeId, run_id: int) -> bool:
        return node_id in self._members and self._members[node_id].run_id == run_id

    async def refusal(
        self, node_id: NodeId, incarnation: int, run_id: int, configured: Sequence[str]
    ) -> Refusal | None:
        """Return the reason to refuse process `run_id`, or None if it is the real member. In that case the
        caller must call `admit` before it next yields to the event loop."""
        if self.is_current(node_id, run_id):
            return None
        addresses = (*configured, *self._members.get(node_id, _Member()).advertised)
        reply = await first_reply(addresses, partial(self._identify, node_id, incarnation))
        member = self._members.get(node_id, _Member())
        if reply is None:
            if member.run_id == run_id:  # the same process was admitted on another stream during the probe
                return None
            if run_id in member.copies:
                return Refusal.COPY
            return Refusal.CONNECTED if self._is_connected(node_id) else None
        if reply.run_id == run_id:
            return None
        if run_id not in member.copies:
            member.copies.append(run_id)
        self._members[node_id] = member
        return Refusal.COPY

    def admit(self, node_id: NodeId, run_id: int, advertised: Iterable[str] = ()) -> None:
        """Record `run_id` as the member, after it passed `refusal` or answered at a configured address."""
        member = self._members.setdefault(node_id, _Member())
        if member.run_id != run_id:
            member.run_id, member.advertised = run_id, ()
            self._on_replaced(node_id, run_id)
        member.advertised = tuple(advertised) or member.advertised

    def forget(self, node_id: NodeId) -> None:
        """Forget a former peer, listed or not, to keep the table bounded."""
        self._members.pop(node_id, None)


@dataclass(frozen=True, slots=True)
class CopyCheck:
    """Checks whether this process is itself a copy. With the default fields, the check always passes."""

    configured: Callable[[], Sequence[str]] = tuple
    """Returns this member's addresses in the configuration."""
    is_due_at_start: bool = False
    """Whether the process may be a copy: it has other addresses, or its files were copied."""
    record: Callable[[str], None] = lambda address: None
    """Durably records that the original answers at this address."""
    listed_here: Callable[[], Awaitable[Sequence[str]]] | None = None
    """Returns the addresses that the peers' newest configuration lists for this member, provided that they
    belong to this process."""

    async def run(self, run_id: int, identify: Callable[[str], Awaitable[int]]) -> None:
        """Raise CopyOfMember if a process other than `run_id` answers at this member's address."""
        reply = await first_reply(self.configured(), identify)
        if reply is not None and reply.run_id != run_id and self.listed_here is not None:
            listed = await self.listed_here()
            if listed and reply.address not in listed:
                reply = await first_reply(listed, identify)
        if reply is not None and reply.run_id != run_id:
            self.record(reply.address)
            raise CopyOfMember(
                f"this process runs with a copy of the data directory of the member at {reply.address}, "
                "which is running. A copy must not take part in that cluster"
            )


async def first_reply(
    addresses: Iterable[str], identify: Callable[[str], Awaitable[int]]
) -> ProbeReply | None:
    """Probe all addresses concurrently, and return the response from the first in list order that has one."""
    calls = {address: asyncio.ensure_future(identify(address)) for address in dict.fromkeys(addresses)}
    try:
        for address, call in calls.items():
            if run_id := await call:
                return ProbeReply(address, run_id)
        return None
    finally:
        for call in calls.values():
            call.cancel()
        await asyncio.gather(*calls.values(), return_exceptions=True)
