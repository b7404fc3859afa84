"""Determines which alarms are active and which writes they reject.

    alarm               raised by                            cleared                  applies to
    ------------------  -----------------------------------  -----------------------  ----------------
    detected NOSPACE    kvstore.tasks.space                  when there is space      all members
    detected CORRUPT    kvstore.tasks.state_comparison       when the states agree    the named member
    activated, either   a client's command in the log        by another such command  all members

A member also detects NOSPACE when it rejects a request because of its size alone (disk_admission.py). That
alarm applies only to that member and blocks no other write.

A detected alarm is not stored and cannot be disarmed: it lasts as long as its cause. An activated alarm is
part of the state (kvstore.mvcc.alarms), so it survives crashes and reaches new members in a snapshot.

Writes are rejected before they are proposed (ADR 0023), so writes already in flight are still applied.
Internal writes continue: leases are renewed and expire, and running transactions finish.
"""

from collections.abc import Mapping
from typing import Final, Protocol

from google.protobuf.message import Message

from kvstore.commands import CommandKind
from kvstore.errors import CORRUPT, NO_SPACE, Fault
from kvstore.mvcc.alarms import Alarm
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import AlarmType, PutRequest, TxnRequest
from kvstore.server.requests import command_kinds
from kvstore.server.requests.calls import Call
from kvstore.server.requests.disk_admission import Shortage
from kvstore.validation import may_put

_ALLOWED_IF_CORRUPT: Final = frozenset(
    {CommandKind.ALARM, CommandKind.AUTH, CommandKind.FORMAT, CommandKind.PUBLISH}
)


class Member(command_kinds.Member, Protocol):
    """The subset of ApiContext that this module uses."""

    shortages: Mapping[int, int]
    differing: frozenset[int]

    async def read_barrier(self, call: Call) -> None: ...


def active(member: Member) -> list[Alarm]:
    return sorted(
        member.store.alarms
        | {Alarm(member_id, AlarmType.NOSPACE) for member_id in member.shortages}
        | {Alarm(member_id, AlarmType.CORRUPT) for member_id in member.differing}
    )


def enforced(member: Member) -> set[AlarmType]:
    """Return the alarm types that make this member reject at least some writes."""
    return blocking(member) | ({AlarmType.NOSPACE} if member.shortages else set())


def blocking(member: Member) -> set[AlarmType]:
    """Return the alarm types that make this member reject writes of every size."""
    types = {alarm.type for alarm in member.store.alarms}
    if any(shortage != Shortage.LARGE_REQUEST for shortage in member.shortages.values()):
        types.add(AlarmType.NOSPACE)
    if member.replica.node_id in member.differing:
        types.add(AlarmType.CORRUPT)
    return types


async def check_write(member: Member, kind: CommandKind, request: Message | None, call: Call) -> None:
    """Raise ApiError if an alarm forbids this write."""
    if _refusal(member, kind, request):
        await member.read_barrier(call)  # the alarm may just have been disarmed through another member
        if fault := _refusal(member, kind, request):
            raise fault.error()


def _refusal(member: Member, kind: CommandKind, request: Message | None) -> Fault | None:
    types = blocking(member)
    if AlarmType.CORRUPT in types and kind not in _ALLOWED_IF_CORRUPT:
        return CORRUPT
    if AlarmType.NOSPACE in types and _adds_data(request):
        return NO_SPACE
    return None


def _adds_data(request: Message | None) -> bool:
    if isinstance(request, LeaseCommand):
        return request.HasField("grant")
    return isinstance(request, PutRequest) or (isinstance(request, TxnRequest) and may_put(request))
