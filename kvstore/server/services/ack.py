"""quorumlogpb.Ack: the cluster's ack policy (semi-sync), member labels, and the outcome of writes that only
the leader acknowledged.

Like a membership change, a policy or label change is a log entry, proposed by the member that receives the
request. Only the leader decides whether a policy is satisfiable. If it is not, the error lists the available
members and labels.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import fields
from functools import partial
from typing import Any, Final

from kvstore.errors import (
    ACKS_CHANGED,
    MEMBER_NOT_FOUND,
    TIMEOUT,
    ApiError,
    Code,
)
from kvstore.pb import ack_pb2 as pb
from kvstore.pb.rpc_pb2 import TxnResponse
from kvstore.server.requests.ack_metadata import (
    ACK_KEY,
    AckOptions,
    ack_trailers,
    check_satisfiable,
    parse_ack_options,
    policy_unmet,
    refuse_ack_options,
)
from kvstore.server.requests.calls import Call, Method
from kvstore.server.requests.context import ApiContext
from kvstore.server.services import ack_status
from kvstore.server.services.published import update_published
from raft import (
    AckPolicy,
    AckRequest,
    AckRequirement,
    AckSettings,
    AckStage,
    AckState,
    ChangeRefusal,
    ChangeRefused,
    LabelRule,
    OnTimeout,
    PolicyUnmet,
    RaftError,
    WaitPoint,
    WriteFate,
)
from raft.internal import (
    LABELS_MAX,
    WAIT_BUCKETS_MS,
    AckStats,
    AckView,
    check_label,
    judge,
    unsatisfiable_reasons,
)

logger = logging.getLogger(__name__)


ATTEMPTS_MAX: Final = 5
"""The maximum number of attempts at a policy update that conflicts with concurrent updates."""

_STAGES: Final[dict[int, AckStage]] = {pb.PERSISTED: AckStage.PERSISTED, pb.APPLIED: AckStage.APPLIED}
_WAIT_POINTS: Final[dict[int, WaitPoint]] = {
    pb.AFTER_APPLY: WaitPoint.AFTER_APPLY,
    pb.BEFORE_APPLY: WaitPoint.BEFORE_APPLY,
}
_ON_TIMEOUT: Final[dict[int, OnTimeout]] = {pb.FAIL: OnTimeout.FAIL, pb.DEGRADE: OnTimeout.DEGRADE}
_STATES: Final = {
    AckState.SYNC: pb.SYNC,
    AckState.DEGRADED: pb.DEGRADED,
    AckState.RECOVERING: pb.RECOVERING,
}
_WRITE_OUTCOMES: Final = {
    WriteFate.COMMITTED: pb.ConfirmWriteResponse.COMMITTED,
    WriteFate.LOST: pb.ConfirmWriteResponse.LOST,
    WriteFate.PENDING: pb.ConfirmWriteResponse.PENDING,
    WriteFate.UNKNOWN: pb.ConfirmWriteResponse.UNKNOWN,
}


class AckService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def methods(self) -> list[Method]:
        path = "/quorumlogpb.Ack/"
        return [
            Method(path + "Get", pb.AckGetRequest, self.get),
            Method(path + "Set", pb.AckSetRequest, self.set),
            Method(path + "SetLabels", pb.AckSetLabelsRequest, self.set_labels),
            Method(path + "ConfirmWrite", pb.ConfirmWriteRequest, self.confirm_write),
            Method(path + "Barrier", pb.AckBarrierRequest, self.barrier),
        ]

    async def get(self, request: pb.AckGetRequest, call: Call) -> pb.AckGetResponse:
        """Report this member's local view. No other member is contacted, so this works without a quorum."""
        context = self._context
        view, stats, status = context.replica.acks, context.replica.ack_stats, context.replica.status()
        response = pb.AckGetResponse(
            settings=_settings_message(view.settings.policy),
            state=_state(view.settings),
            leader=view.leader if view.members else 0,
            members=self._members(view, stats),
            commit_index=status.commit_index,
            counters=_counters(stats),
            health=ack_status.health(context),
            recovery=ack_status.pending_recovery(context),
        )
        if view.members:
            evaluation = judge(view.settings.policy.requirement, view, status.commit_index)
            response.is_met, response.acked = evaluation.is_met, evaluation.acked
        return context.with_header(response)

    async def set(self, request: pb.AckSetRequest, call: Call) -> pb.AckSetResponse:
        """Change the given settings and preserve the others, even if they are changed concurrently."""
        context = self._context
        context.admit(call)
        refuse_ack_options(call)
        replica = context.replica
        for attempt in range(ATTEMPTS_MAX):
            await context.read_barrier(call)
            before = replica.acks.settings.policy
            try:
                policy = _apply_update(before, request.settings)
            except ValueError as error:
                raise _invalid(error) from None
            change = partial(replica.set_ack_policy, policy, before=before)
            try:
                await self._apply_change(call, policy.requirement, change)
            except ApiError as error:
                if error.message != ACKS_CHANGED.message or attempt == ATTEMPTS_MAX - 1:
                    raise
            else:
                break
        if request.settings.HasField("replicas") or request.settings.HasField("rules"):
            await self._dismiss_recovery()
        settings = replica.acks.settings
        return context.with_header(
            pb.AckSetResponse(settings=_settings_message(settings.policy), state=_state(settings))
        )

    async def _dismiss_recovery(self) -> None:
        """If the policy is off after a recovery, record that the operator confirmed this. Raises ApiError."""
        context = self._context
        if ack_status.pending_recovery(context) is None:
            return
        if context.replica.node_id not in context.store.published_members():
            raise TIMEOUT.error(applied="no")  # this member has only just started
        if not await update_published(context, has_dismissed_recovery=True):
            raise TIMEOUT.error(applied="unknown")

    async def set_labels(self, request: pb.AckSetLabelsRequest, call: Call) -> pb.AckSetLabelsResponse:
        context = self._context
        context.admit(call)
        refuse_ack_options(call)
        try:
            labels = checked_labels((label.name, label.value) for label in request.labels)
        except ValueError as error:
            raise _invalid(error) from None
        await context.read_barrier(call)
        replica = context.replica
        if request.ID not in replica.members:
            raise MEMBER_NOT_FOUND.error()
        await self._apply_change(call, None, partial(replica.set_labels, request.ID, dict(labels)))
        return context.with_header(pb.AckSetLabelsResponse())

    async def confirm_write(self, request: pb.ConfirmWriteRequest, call: Call) -> pb.ConfirmWriteResponse:
        context = self._context
        context.admit(call)
        if not request.term or not request.index:
            raise _invalid(ValueError("term and index are required: take them from the write's trailers"))
        try:
            outcome = await context.replica.confirm_write(
                request.term, request.index, timeout_s=context.timeout_s(call)
            )
        except RaftError as error:
            raise context.api_error(error) from error
        return context.with_header(pb.ConfirmWriteResponse(fate=_WRITE_OUTCOMES[outcome]))

    async def barrier(self, request: pb.AckBarrierRequest, call: Call) -> pb.AckBarrierResponse:
        context, replica = self._context, self._context.replica
        context.admit(call)
        options = parse_ack_options(call.metadata_under(ACK_KEY)) or AckOptions(AckRequest(), is_leader=False)
        if options.is_leader:
            raise _invalid(ValueError(f"a barrier cannot have the metadata {ACK_KEY}"))
        await context.read_barrier(call)
        check_satisfiable(options.request, replica.acks)
        revision, timeout_s = (
            context.store.revision,
            context.write_timeout_s(call, options.request.timeout_ms),
        )
        try:
            call.set_trailers(
                ack_trailers(await replica.ack_barrier(ack=options.request, timeout_s=timeout_s))
            )
        except PolicyUnmet as error:
            raise policy_unmet(error, TxnResponse(header={"revision": revision})) from error
        except RaftError as error:
            raise context.api_error(error) from error
        return context.with_header(pb.AckBarrierResponse(), revision)

    async def _apply_change(
        self, call: Call, requested: AckRequirement | None, change: Callable[..., Awaitable[None]]
    ) -> None:
        """Apply a change. `requested` is the new ack requirement, if any. Raises ApiError."""
        context = self._context
        try:
            await change(timeout_s=context.timeout_s(call))
        except ChangeRefused as error:
            if error.refusal is ChangeRefusal.NOTHING_TO_DO:
                return
            membership = context.replica.acks.membership
            reasons = unsatisfiable_reasons(requested, membership) if requested is not None else ()
            if error.refusal is ChangeRefusal.ACKS_IMPOSSIBLE and reasons:
                text = f"etcdserver: the current members cannot satisfy this ack policy: {'; '.join(reasons)}"
                labels = sorted(
                    {f"{name}={value}" for _, pairs in membership.labels for name, value in pairs}
                )
                if requested is not None and requested.rules:
                    text += f" (their labels are {', '.join(labels) or 'none'})"
                raise ApiError(Code.FAILED_PRECONDITION, text) from error
            raise context.api_error(error) from error
        except RaftError as error:
            raise context.api_error(error) from error

    def _members(self, view: AckView, stats: AckStats) -> list[pb.AckMember]:
        published, labels = self._context.store.published_members(), dict(view.membership.labels)
        members = []
        for node_id in sorted(view.membership.members):
            member = pb.AckMember(
                ID=node_id,
                name=published[node_id].name if node_id in published else "",
                is_learner=not view.membership.is_voter(node_id),
                is_leader=bool(view.members) and node_id == view.leader,
                labels=[pb.AckLabel(name=name, value=value) for name, value in labels.get(node_id, ())],
            )
            acks, lag = view.members.get(node_id), stats.members.get(node_id)
            if acks is not None:
                member.is_known, member.is_heard = True, acks.is_heard
                member.persisted_index, member.applied_index = acks.persisted_index, acks.applied_index
            if lag is not None:
                member.match_lag_entries = lag.match_lag_entries
                if lag.match_lag_bytes is not None:
                    member.match_lag_bytes = lag.match_lag_bytes
                if lag.last_ack_age_ms is not None:
                    member.last_ack_age_ms = lag.last_ack_age_ms
            members.append(member)
        return members


def checked_labels(labels: Iterable[tuple[str, str]]) -> tuple[tuple[str, str], ...]:
    """Return labels sorted by name. Raises ValueError."""
    pairs = tuple(sorted(labels))
    for name, value in pairs:
        check_label(name, value)
    if len(pairs) > LABELS_MAX or len(dict(pairs)) < len(pairs):
        raise ValueError(f"a member may have at most {LABELS_MAX} labels, with unique names")
    return pairs


def _apply_update(policy: AckPolicy, update: pb.AckSettings) -> AckPolicy:
    """Return `policy` with the given settings. Raises ValueError."""
    current = policy.requirement
    has = update.HasField
    return AckPolicy(
        requirement=AckRequirement(
            replicas=update.replicas if has("replicas") else current.replicas,
            rules=_rules(update.rules) if has("rules") else current.rules,
            stage=_from_number(_STAGES, update.stage) if has("stage") else current.stage,
            counts_learners=update.counts_learners if has("counts_learners") else current.counts_learners,
        ),
        wait_point=_from_number(_WAIT_POINTS, update.wait_point) if has("wait_point") else policy.wait_point,
        wait_timeout_ms=update.wait_timeout_ms if has("wait_timeout_ms") else policy.wait_timeout_ms,
        on_timeout=_from_number(_ON_TIMEOUT, update.on_timeout) if has("on_timeout") else policy.on_timeout,
        wait_no_replica=update.wait_no_replica if has("wait_no_replica") else policy.wait_no_replica,
        recover_hold_ms=update.recover_hold_ms if has("recover_hold_ms") else policy.recover_hold_ms,
    )


def _from_number[T](table: dict[int, T], number: int) -> T:
    """Return the value for an enum number. Raises ValueError if it is unknown to this release."""
    if number not in table:
        raise ValueError("a setting has a value that this version does not recognize")
    return table[number]


def _rules(update: pb.AckRules) -> tuple[LabelRule, ...]:
    return tuple(LabelRule(rule.label, rule.value, rule.count) for rule in update.rules)


def _settings_message(policy: AckPolicy) -> pb.AckSettings:
    required = policy.requirement
    rules = [pb.AckRule(label=rule.label, value=rule.value, count=rule.count) for rule in required.rules]
    return pb.AckSettings(
        replicas=required.replicas,
        rules=pb.AckRules(rules=rules),
        stage=_to_number(_STAGES, required.stage),
        counts_learners=required.counts_learners,
        wait_point=_to_number(_WAIT_POINTS, policy.wait_point),
        wait_timeout_ms=policy.wait_timeout_ms,
        on_timeout=_to_number(_ON_TIMEOUT, policy.on_timeout),
        wait_no_replica=policy.wait_no_replica,
        recover_hold_ms=policy.recover_hold_ms,
    )


def _to_number[T](table: dict[int, T], value: T) -> Any:
    return next(number for number, candidate in table.items() if candidate is value)


def _state(settings: AckSettings) -> Any:
    return _STATES[settings.state] if settings.policy.is_on else pb.OFF


def _counters(stats: AckStats) -> list[pb.AckCounter]:
    """Return all counters under their MySQL names. Histogram buckets are named after their bounds."""
    counters: dict[str, int] = {
        "clients": stats.clients,
        "wait_sessions": stats.wait_sessions,
        "no_times": stats.no_times,
        "state_changes_total": stats.state_changes_total,
        "tx_avg_wait_time_us": stats.tx_avg_wait_time_us,
        "net_avg_wait_time_us": stats.net_avg_wait_time_us,
    }
    for field in fields(stats.counters):
        value = getattr(stats.counters, field.name)
        if field.name == "wait_histogram":
            bounds = [f"le_{bound}ms" for bound in WAIT_BUCKETS_MS]
            for bound, count in zip([*bounds, "more"], value, strict=True):
                counters[f"{field.name}_{bound}"] = count
        else:
            counters[field.name] = value
    return [pb.AckCounter(name=name, value=counters[name]) for name in sorted(counters)]


def _invalid(error: ValueError) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, f"etcdserver: {error}")
