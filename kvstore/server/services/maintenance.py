"""etcdserverpb.Maintenance: Status, Alarm, Hash, HashKV, Defragment, MoveLeader."""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from kvstore.commands import CommandKind
from kvstore.errors import (
    ALARM_ACTIVATED,
    BAD_TRANSFEREE,
    DISK_LOST,
    INVALID_ALARM,
    LOG_STALLED,
    MISSING,
    NO_LEADER,
    NOT_THE_LEADER,
    RECOVERING,
)
from kvstore.mvcc.alarms import TYPES, Alarm
from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    StatusRequest,
    StatusResponse,
)
from kvstore.server.requests import alarms
from kvstore.server.requests.calls import Call, Method
from kvstore.server.requests.context import DEADLINE_MARGIN_S, ApiContext, logged_if_applied
from kvstore.server.requests.disk_admission import describe_shortage
from kvstore.server.requests.version import etcd_version
from kvstore.server.services import ack_status
from kvstore.server.services.differences import differences
from kvstore.server.services.propagation import wait_propagated
from raft import NodeStatus, NotLeader, RaftError

logger = logging.getLogger(__name__)

SLOW_S: Final = 0.5
"""The status reports any disk or member slower than this. etcd's alerts use the same threshold."""

OUTPACED: Final = (
    "cannot catch up: it gets one snapshot after another, because the log that it needs next outgrows "
    "--log-bytes-max first"
)

DEFRAGMENT_DEADLINE_SHARE: Final = 0.8
"""The fraction of the caller's deadline that Defragment may use. The rest is a margin for a busy member."""
DEFRAGMENT_DEADLINE_S: Final = 5.0
"""The deadline assumed for a caller that sends none, as over HTTP. It is etcdctl's default."""
DEFRAGMENT_POLL_S: Final = 0.02


class MaintenanceService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def methods(self) -> list[Method]:
        path = "/etcdserverpb.Maintenance/"
        return [
            Method(path + "Status", StatusRequest, self.status),
            Method(path + "Alarm", AlarmRequest, self.alarm),
            Method(path + "Hash", HashRequest, self.hash),
            Method(path + "HashKV", HashKVRequest, self.hash_kv),
            Method(path + "Defragment", DefragmentRequest, self.defragment),
            Method(path + "MoveLeader", MoveLeaderRequest, self.move_leader),
        ]

    async def status(self, request: StatusRequest, call: Call) -> StatusResponse:
        """Report this member's status. No other member is contacted, so this works without a quorum."""
        context = self._context
        status = context.replica.status()
        lost = []
        try:
            size = context.store.size_bytes()
        except OSError:  # open files keep working after their directory is lost
            size, lost = 0, [DISK_LOST]
        response = StatusResponse(
            version=etcd_version(context),
            dbSize=size,
            dbSizeInUse=min(context.store.usage().in_use_bytes, size),
            leader=status.leader,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            isLearner=context.replica.is_learner,
            dbSizeQuota=context.settings.quota_backend_bytes,
            release=context.settings.release,
            leaderReason=status.leader_reason.explanation,
            storageFormat=context.store.format,
        )
        if context.store.format != FORMAT_WITH_VALUE_FILES:
            response.storageFormatObstacle = context.store.format_obstacle or ""
        for member, reason in status.unreached.items():
            response.unreached.add(ID=member, reason=reason)
        response.errors.extend([*_status_errors(status), *lost, *context.store.damage.status_lines()])
        published = {} if context.store.is_lost else context.store.published_members()
        response.errors.extend(_delay_warnings(status, {i: member.name for i, member in published.items()}))
        for member, shortage in context.shortages.items():
            name = published[member].name if member in published else f"{member:x}"
            response.errors.append(f"{name}: no space for new writes: {describe_shortage(shortage)}")
        if published:
            diverged = differences(published, context.replica.members)
            for member in sorted(diverged.wrong | diverged.undecided):
                response.errors.append(f"{published[member].name}: {diverged.describe(member)}")
        response.errors.extend(_alarm_errors(context))
        response.errors.extend(ack_status.status_lines(context))
        if hints := context.hints():
            call.set_trailers(hints)
        return context.with_header(response, context.store.revision)

    async def alarm(self, request: AlarmRequest, call: Call) -> AlarmResponse:
        """List, activate or deactivate alarms. For compatibility with etcd scripts, deactivating a detected
        alarm is not an error, but the response omits it because it is still active."""
        context = self._context
        context.admit(call)
        if request.action not in AlarmRequest.AlarmAction.values() or request.alarm not in AlarmType.values():
            raise INVALID_ALARM.error()
        if request.action != AlarmRequest.GET or context.replica.leader:  # full disks may leave no leader
            await context.read_barrier(call)
        if self._changes_alarms(request):
            change = AlarmRequest(action=request.action, memberID=request.memberID, alarm=request.alarm)
            caller = context.access.describe_caller(call)
            action = "activated" if request.action == AlarmRequest.ACTIVATE else "disarmed"
            name, data = AlarmType.Name(request.alarm), change.SerializeToString()
            with logged_if_applied(lambda: logger.warning("the %s alarm was %s by %s", name, action, caller)):
                changed = await context.propose(CommandKind.ALARM, call, change, data=data)
            assert isinstance(changed, AlarmResponse)
            if request.action == AlarmRequest.ACTIVATE:
                await wait_propagated(context, call, f"the {name} alarm is active")
            return context.with_header(changed)
        response = AlarmResponse()
        if request.action == AlarmRequest.GET:
            for alarm in alarms.active(context):
                if request.alarm in (AlarmType.NONE, alarm.type):
                    response.alarms.add(memberID=alarm.member_id, alarm=alarm.type)
        return context.with_header(response, context.store.revision)

    def _changes_alarms(self, request: AlarmRequest) -> bool:
        """Return whether `request` must be proposed."""
        if request.action == AlarmRequest.DEACTIVATE:
            return Alarm(request.memberID, request.alarm) in self._context.store.alarms
        return request.action == AlarmRequest.ACTIVATE and request.alarm in TYPES

    async def hash(self, request: HashRequest, call: Call) -> HashResponse:
        self._context.admit(call)
        digest, revision = await self._context.store.hash_all()
        return self._context.with_header(HashResponse(hash=digest), revision)

    async def hash_kv(self, request: HashKVRequest, call: Call) -> HashKVResponse:
        """Hash the changes up to a revision (0 for the latest), for comparison between members."""
        self._context.admit(call)
        store = self._context.store
        await self._context.wait_for_revision(request.revision, call)
        digest, revision, compact_revision = await store.hash_revisions(request.revision)
        response = HashKVResponse(
            hash=digest, compact_revision=compact_revision, hash_revision=request.revision or revision
        )
        return self._context.with_header(response, revision)

    async def defragment(self, request: DefragmentRequest, call: Call) -> DefragmentResponse:
        """Start garbage collection, and wait for it as long as the caller's deadline allows.

        The member keeps serving while collection continues in the background, so a timeout is not an error:
        a routine `etcdctl defrag` must not fail because the store is large.

        etcd's procedure for a full store is to compact, defragment, disarm the alarm, and write again. Here
        `NOSPACE` clears once all members measure free space (kvstore.tasks.space), so wait for that too.
        """
        context = self._context
        context.admit(call)
        context.store.reclaim_soon()
        left_s = call.time_left_s()
        left_s = DEFRAGMENT_DEADLINE_S if left_s is None else left_s
        with suppress(TimeoutError):
            async with asyncio.timeout(min(left_s * DEFRAGMENT_DEADLINE_SHARE, left_s - DEADLINE_MARGIN_S)):
                await _wait_while(lambda: context.store.is_reclaiming)
                # The alarm may never clear if there was nothing to free, so this wait has its own limit.
                async with asyncio.timeout(context.settings.request_timeout_s):
                    await _wait_while(lambda: _refuses_writes(context))
        return DefragmentResponse()

    async def move_leader(self, request: MoveLeaderRequest, call: Call) -> MoveLeaderResponse:
        """Transfer leadership to another voter, and respond once it is the leader. As in etcd, only the
        leader accepts this request, and the response has no header."""
        context = self._context
        context.admit(call)
        replica = context.replica
        if replica.leader != replica.node_id:
            raise NOT_THE_LEADER.error()
        target = replica.members.get(request.targetID)
        if target is None or target.is_learner:
            raise BAD_TRANSFEREE.error()
        if request.targetID != replica.node_id:
            try:
                await replica.transfer_leadership(request.targetID, timeout_s=context.timeout_s(call))
            except NotLeader:
                raise NOT_THE_LEADER.error() from None
            except RaftError as error:
                raise context.api_error(error) from error
        return MoveLeaderResponse()


def _alarm_errors(context: ApiContext) -> Iterator[str]:
    """Yield an explanation of the activated alarms, and then all alarms in etcd's wording."""
    for kind in sorted({alarm.type for alarm in context.store.alarms}):
        yield f"{ALARM_ACTIVATED}{AlarmType.Name(kind)}"
    for alarm in alarms.active(context):
        member = f"memberID:{alarm.member_id} " if alarm.member_id else ""
        yield f"{member}alarm:{AlarmType.Name(alarm.type)} "


def _delay_warnings(status: NodeStatus, names: Mapping[int, str]) -> Iterator[str]:
    """Yield the causes of slow writes: this member's disk and, on the leader, the other members.

    A slow member whose own disk is fast has a slow network to the leader, or is overloaded.
    """
    if status.log_sync_s >= SLOW_S:
        yield f"slow disk: syncing the log takes {status.log_sync_s:.2g} s"
    for member, delay_s in status.member_delays_s.items():
        if delay_s >= SLOW_S:
            name = names.get(member) or f"{member:x}"
            yield f"slow member {name}: writes reach its disk after {delay_s:.2g} s"
    for member in sorted(status.outpaced):
        yield f"{names.get(member) or f'{member:x}'}: {OUTPACED}"


def _status_errors(status: NodeStatus) -> list[str]:
    """Return a member's problems, for the status field in which etcd reports its errors. Clients display
    these lines, but none treats them as a sign that the member is dead."""
    errors = [] if status.leader else [NO_LEADER.message]
    if status.is_log_stalled:
        errors.append(LOG_STALLED)
    if status.is_recovering:
        errors.append(RECOVERING)
    if status.missing:
        errors.append(MISSING + ", ".join(status.missing))
    return errors


async def _wait_while(condition: Callable[[], bool]) -> None:
    while condition():  # noqa: ASYNC110 - it depends on several tasks, and on other members
        await asyncio.sleep(DEFRAGMENT_POLL_S)


def _refuses_writes(context: ApiContext) -> bool:
    """Return whether this member rejects writes for lack of space, or has published a shortage."""
    published = {} if context.store.is_lost else context.store.published_members()
    record = published.get(context.replica.node_id)
    return bool(context.shortages or (record is not None and record.shortage))
