"""etcdserverpb.Maintenance/Alarm, and the writes that alarms refuse.

    alarm               begins                               ends                     is in force on
    ------------------  -----------------------------------  -----------------------  ----------------
    detected NOSPACE    kvstore.tasks.space                  when there is space      all members
    detected CORRUPT    kvstore.tasks.state_comparison       when the states agree    the member named
    activated, either   a client's command in the log        by another such command  all members

A detected alarm is not stored, and cannot be disarmed: it lasts as long as its cause. An activated one is in
the state (kvstore.mvcc.alarms), so it survives crashes, and reaches new members with a snapshot.

Writes are refused before they are proposed (ADR 0023), so those in flight when an alarm begins are applied.
The members' own writes continue: leases are renewed and expire, and transactions that have begun finish.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from google.protobuf.message import Message

from kvstore.commands import CommandKind
from kvstore.errors import CORRUPT, INVALID_ALARM, NO_SPACE, Fault
from kvstore.mvcc.alarms import TYPES, Alarm
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmResponse, AlarmType, PutRequest, TxnRequest
from kvstore.server.calls import Call, Method
from kvstore.validation import may_put

if TYPE_CHECKING:
    from kvstore.server.context import ApiContext

_REFUSED_IF_CORRUPT: Final = frozenset(
    {CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN, CommandKind.COMPACT, CommandKind.LEASE}
)


def active(context: ApiContext) -> list[Alarm]:
    """Return all alarms that this member knows of, in order."""
    return sorted(
        context.store.alarms
        | {Alarm(member, AlarmType.NOSPACE) for member in context.shortages}
        | {Alarm(member, AlarmType.CORRUPT) for member in context.differing}
    )


def in_force(context: ApiContext) -> set[AlarmType]:
    """Return the types of the alarms that make this member refuse writes."""
    types = {alarm.type for alarm in context.store.alarms}
    if context.shortages:
        types.add(AlarmType.NOSPACE)
    if context.replica.node_id in context.differing:
        types.add(AlarmType.CORRUPT)
    return types


async def check_write(context: ApiContext, kind: CommandKind, request: Message | None, call: Call) -> None:
    """Raise ApiError if an alarm forbids this write."""
    if _refusal(context, kind, request):
        await context.read_barrier(call)  # the alarm may just have been disarmed through another member
        if fault := _refusal(context, kind, request):
            raise fault.error()


def _refusal(context: ApiContext, kind: CommandKind, request: Message | None) -> Fault | None:
    types = in_force(context)
    if AlarmType.CORRUPT in types and kind in _REFUSED_IF_CORRUPT:
        return CORRUPT
    if AlarmType.NOSPACE in types and _adds(request):
        return NO_SPACE
    return None


def _adds(request: Message | None) -> bool:
    if isinstance(request, LeaseCommand):
        return request.HasField("grant")
    return isinstance(request, PutRequest) or (isinstance(request, TxnRequest) and may_put(request))


class AlarmService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def methods(self) -> list[Method]:
        return [Method("/etcdserverpb.Maintenance/Alarm", AlarmRequest, self.alarm)]

    async def alarm(self, request: AlarmRequest, call: Call) -> AlarmResponse:
        """List, activate or deactivate alarms. Deactivating a detected alarm is no error, so that scripts for
        etcd work, but the response does not list it: it has not ended."""
        context = self._context
        context.admit(call)
        if request.action not in AlarmRequest.AlarmAction.values() or request.alarm not in AlarmType.values():
            raise INVALID_ALARM.error()
        if request.action != AlarmRequest.GET or context.replica.leader:  # full disks may leave no leader
            await context.read_barrier(call)
        if self._is_change(request):
            change = AlarmRequest(action=request.action, memberID=request.memberID, alarm=request.alarm)
            changed = await context.propose(CommandKind.ALARM, call, change, data=change.SerializeToString())
            assert isinstance(changed, AlarmResponse)
            return context.with_header(changed)
        response = AlarmResponse()
        if request.action == AlarmRequest.GET:
            for alarm in active(context):
                if request.alarm in (AlarmType.NONE, alarm.type):
                    response.alarms.add(memberID=alarm.member_id, alarm=alarm.type)
        return context.with_header(response, context.store.revision)

    def _is_change(self, request: AlarmRequest) -> bool:
        """Whether `request` needs the log. The first that does rules out a downgrade (command_kinds.py),
        which a routine `etcdctl alarm disarm` must not do."""
        if request.action == AlarmRequest.DEACTIVATE:
            return Alarm(request.memberID, request.alarm) in self._context.store.alarms
        return request.action == AlarmRequest.ACTIVATE and request.alarm in TYPES
