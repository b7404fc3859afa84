"""The cluster's ack policy (semi-sync) and its state. See `acks` for per-write acknowledgements."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Literal, NamedTuple

from kvstore.client.acks import Stage
from kvstore.client.errors import RequestRefused
from kvstore.client.results import Header, header_from
from kvstore.pb import ack_pb2


class AckRule(NamedTuple):
    """A rule requiring acknowledgements from `count` members whose `label` equals `value`. If `value` is "",
    the members must instead have `count` distinct values of the label."""

    label: str
    value: str
    count: int  # type: ignore[assignment] # shadows tuple.count, which is unused

    def __str__(self) -> str:
        return f"{self.label}={self.value}:{self.count}" if self.value else f"{self.label}:{self.count}"


@dataclass(frozen=True, slots=True)
class AckSettings:
    """The ack policy. In `Client.ack_set`, None leaves a setting unchanged. Servers report all settings."""

    replicas: int | None = None
    rules: tuple[AckRule, ...] | None = None
    stage: Stage | None = None
    counts_learners: bool | None = None
    wait_point: Literal["after_apply", "before_apply"] | None = None
    wait_timeout_ms: int | None = None
    on_timeout: Literal["fail", "degrade"] | None = None
    wait_no_replica: bool | None = None
    recover_hold_ms: int | None = None

    @property
    def is_on(self) -> bool:
        """Whether writes wait for more than a majority."""
        return bool(self.replicas or self.rules)


@dataclass(frozen=True, slots=True)
class AckMember:
    """A member's replication status, as tracked for the ack policy."""

    member_id: int
    name: str
    is_learner: bool
    is_leader: bool
    labels: tuple[tuple[str, str], ...]
    is_known: bool
    """Whether the responding member has values for the following fields."""
    is_heard: bool
    persisted_index: int
    applied_index: int
    """0 if it was never requested from the member. The value is stale unless the stage `applied` is currently
    required: see `AckStatus.tells_applied`."""
    lag_entries: int
    lag_bytes: int | None
    """None unless the response came from the leader."""
    last_ack_age_ms: int | None


@dataclass(frozen=True, slots=True)
class AckHealth:
    """Whether a write started now would meet the ack policy."""

    is_met: bool | None = None
    """None if no policy is enabled or the answer is unknown, for example without a leader."""
    blocked_by: tuple[str, ...] = ()
    """The names of the members that prevent the policy from being met."""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Recovery:
    """Information about the original cluster from whose member or backup this cluster was recovered."""

    policy: str
    """The original ack policy, as `quorumlog ack set` flags; empty if unknown."""
    report: str
    """A report on what happened to the policy and whether acknowledged writes may be missing."""


@dataclass(frozen=True, slots=True)
class AckStatus:
    """The state of the ack policy, as reported by one member."""

    header: Header
    settings: AckSettings
    state: str
    leader: int
    """The leader that supplied the member data; 0 if there is none."""
    members: tuple[AckMember, ...]
    commit_index: int
    is_met: bool
    """Whether the policy is met for all committed entries. Rarely true under load: see `health`."""
    acked: int
    counters: Mapping[str, int]
    health: AckHealth | None = None
    """Whether writes can meet the policy now. Every member reports it."""
    recovery: Recovery | None = None
    """Set after a recovery, until an operator sets or disables the policy."""

    @property
    def tells_applied(self) -> bool:
        """Whether the members are reporting their applied indexes, so that `applied_index` is current."""
        return self.settings.is_on and self.settings.stage == "applied"


def settings_message(settings: AckSettings) -> ack_pb2.AckSettings:
    """Return a message with only the given settings. Raises RequestRefused if a number is out of range."""
    fields = asdict(settings)  # protobuf leaves a field unset if it is None
    for name in ("stage", "wait_point", "on_timeout"):
        fields[name] = fields[name] and fields[name].upper()  # the name of an enum value
    if settings.rules is not None:
        fields["rules"] = {"rules": [rule._asdict() for rule in settings.rules]}
    try:
        return ack_pb2.AckSettings(**fields)
    except ValueError as error:
        raise RequestRefused(f"the settings cannot be sent: {error}", code="INVALID_ARGUMENT") from None


def labels_message(labels: Iterable[tuple[str, str]]) -> list[ack_pb2.AckLabel]:
    return [ack_pb2.AckLabel(name=name, value=value) for name, value in labels]


def settings_from(message: ack_pb2.AckSettings) -> AckSettings:
    return AckSettings(
        replicas=message.replicas,
        rules=tuple(AckRule(rule.label, rule.value, rule.count) for rule in message.rules.rules),
        stage="applied" if message.stage == ack_pb2.APPLIED else "persisted",
        counts_learners=message.counts_learners,
        wait_point="before_apply" if message.wait_point == ack_pb2.BEFORE_APPLY else "after_apply",
        wait_timeout_ms=message.wait_timeout_ms,
        on_timeout="degrade" if message.on_timeout == ack_pb2.DEGRADE else "fail",
        wait_no_replica=message.wait_no_replica,
        recover_hold_ms=message.recover_hold_ms,
    )


def state_from(state: ack_pb2.AckState) -> str:
    return ack_pb2.AckState.Name(state).lower()


def status_from(message: ack_pb2.AckGetResponse) -> AckStatus:
    recovery = message.recovery
    return AckStatus(
        header=header_from(message.header),
        settings=settings_from(message.settings),
        state=state_from(message.state),
        leader=message.leader,
        members=tuple(map(_parse_member, message.members)),
        commit_index=message.commit_index,
        is_met=message.is_met,
        acked=message.acked,
        counters={counter.name: counter.value for counter in message.counters},
        health=_parse_health(message.health) if message.HasField("health") else None,
        recovery=Recovery(recovery.policy, recovery.report) if message.HasField("recovery") else None,
    )


def _parse_health(message: ack_pb2.AckHealth) -> AckHealth:
    is_met = message.is_met if message.HasField("is_met") else None
    return AckHealth(is_met, tuple(message.blocked_by), message.reason)


def _parse_member(message: ack_pb2.AckMember) -> AckMember:
    return AckMember(
        member_id=message.ID,
        name=message.name,
        is_learner=message.is_learner,
        is_leader=message.is_leader,
        labels=tuple((label.name, label.value) for label in message.labels),
        is_known=message.is_known,
        is_heard=message.is_heard,
        persisted_index=message.persisted_index,
        applied_index=message.applied_index,
        lag_entries=message.match_lag_entries,
        lag_bytes=message.match_lag_bytes if message.HasField("match_lag_bytes") else None,
        last_ack_age_ms=message.last_ack_age_ms if message.HasField("last_ack_age_ms") else None,
    )
