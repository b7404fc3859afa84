"""Stores the alarms activated by clients in a single metadata record. The server enforces them."""

from struct import Struct
from typing import Final, NamedTuple

from kvstore.errors import INVALID_ALARM, TOO_MANY_ALARMS
from kvstore.mvcc.keys import META_ALARMS
from kvstore.mvcc.view import Overlay
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmResponse, AlarmType

ALARMS_MAX: Final = 64
"""An alarm may name any member id, and every status lists them all. Members must agree on this limit."""

TYPES: Final = (AlarmType.NOSPACE, AlarmType.CORRUPT)

_ALARM: Final = Struct(">QB")


class Alarm(NamedTuple):
    member_id: int
    type: AlarmType


def unpack_alarms(record: bytes) -> frozenset[Alarm]:
    """Return the alarms in the value of `META_ALARMS`. Raises ValueError."""
    if len(record) % _ALARM.size:
        raise ValueError("its alarms are invalid")
    return frozenset(map(Alarm._make, _ALARM.iter_unpack(record)))


def read_alarms(state: Overlay) -> frozenset[Alarm]:
    return unpack_alarms(state.get(META_ALARMS) or b"")


def apply(state: Overlay, request: AlarmRequest) -> AlarmResponse:
    """Activate or deactivate an alarm. The response lists the alarm, unless deactivating it was a no-op.

    Raises ApiError.
    """
    if request.action not in (AlarmRequest.ACTIVATE, AlarmRequest.DEACTIVATE) or request.alarm not in TYPES:
        raise INVALID_ALARM.error()
    alarm = Alarm(request.memberID, request.alarm)
    old_alarms = read_alarms(state)
    new_alarms = old_alarms | {alarm} if request.action == AlarmRequest.ACTIVATE else old_alarms - {alarm}
    if len(new_alarms) > ALARMS_MAX:
        raise TOO_MANY_ALARMS.error()
    state.set(META_ALARMS, b"".join(_ALARM.pack(*entry) for entry in sorted(new_alarms)) or None)
    response = AlarmResponse()
    response.header.revision = state.base_revision
    if alarm in old_alarms | new_alarms:
        response.alarms.add(memberID=alarm.member_id, alarm=alarm.type)
    return response
