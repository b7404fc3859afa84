"""Defines the kinds of faults, and generates the cases: one per kind and request of the fault-free run."""

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple, get_args
from urllib.parse import quote, unquote_to_bytes

from quorumlog_cli.testing.requests import CALL, OPERATIONS, OTHER, Call, Request
from quorumlog_cli.testing.search.transactions import Step

Kind = Literal[
    "lost response",
    "lost request",
    "broken watch",
    "lost renewal",
    "late action",
    "lost action",
    "slow call",
    "expired lease",
    "compacted watch",
    "late request",
    "slow request",
    "abandoned write",
    "isolated leader",
    "partition",
]
type Source = Literal["request", "renewal", "watch event", "call"]

KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
"""All kinds, in search order. The first four are instantaneous, and a partition is the slowest."""
DEFAULT_KINDS: Final[tuple[Kind, ...]] = ("lost response", "lost request", "late request", "isolated leader")
"""The default kinds. The others are opt-in: they cause errors that a correct program may propagate."""
ACTION_KINDS: Final[tuple[Kind, ...]] = ("late action", "lost action")
CALL_KINDS: Final[tuple[Kind, ...]] = (*ACTION_KINDS, "slow call")
"""The kinds that a test enables by using `participant_url`."""
KINDS_BY_NAME: Final = {kind.replace(" ", "-"): kind for kind in KINDS if kind != "partition"}
"""The valid names for the marker's `faults` argument. Partitions have a separate argument."""

_SOURCES: Final[dict[Kind, tuple[Source, ...]]] = {
    "lost response": ("request", "call"),
    "broken watch": ("watch event",),
    "compacted watch": ("watch event",),
    "lost renewal": ("renewal",),
    "expired lease": ("renewal",),
    "late action": ("call",),
    "lost action": ("call",),
    "slow call": ("call",),
    "partition": ("request", "renewal"),
}
"""The traffic at which each kind is injected. Unlisted kinds are injected only at ordinary requests."""

GRACE_S: Final = 1.0
"""How long a fault lasts after the election or the expiry that it causes, so that other clients can act."""

ATTACHED: Final = b"attached"
"""A pseudo-key that identifies a renewal by the order in which leases had their first key attached. The lease
of a lock's holder is then always number 1, whereas the renewals themselves arrive in random order."""

TTL_TOO_LONG: Final = "the leases would take over half of timeout_s to expire"
LEASES_HIDDEN: Final = "authentication hides the leases"
NO_COMPACTION: Final = "the search could not compact the store"
ENDED_TOO_SOON: Final = "the test ended before the failed call was repeated or compensated"


class Event(NamedTuple):
    """A fault injection point: a request, a lease renewal, a watch event, or a call to a participant."""

    request: Request
    numbers: Mapping[bytes, int]
    """The request's ordinal among those with the same operation and key, for each key. b"" means any key."""
    lease_ttl_s: int | None = 0
    """The sum of the TTLs of the client's leases in the fault-free run, or None if the search is not
    authorized to list them."""
    source: Source = "request"
    step: Step = Step()
    """A call's transaction step, set when the run ends, since a workflow may record it after the call."""

    def supports(self, kind: Kind) -> bool:
        if kind == "abandoned write" and not self.request.written_keys:
            return False
        if kind in ACTION_KINDS and isinstance(self.request, Call) and not self.request.is_action:
            return False
        return self.source in _SOURCES.get(kind, ("request",))


class Case(NamedTuple):
    """A fault at the `number`th request with this operation and key."""

    operation: str
    key: bytes
    number: int
    kind: Kind
    side: tuple[str, ...] = ()
    """The names of the nodes that a partition cuts off."""
    delay_s: float = 0.0
    """If nonzero, this is the control run for a slow call (`CallsInOrder`), and uses this delay."""

    @property
    def fault(self) -> str:
        return f"{self.kind} of {' '.join(self.side)}" if self.side else self.kind

    def matches(self, event: Event) -> bool:
        is_same_request = (
            event.request.operation == self.operation and event.numbers.get(self.key) == self.number
        )
        return is_same_request and event.supports(self.kind)

    def __str__(self) -> str:
        parts = self.operation, quote(self.key), str(self.number), self.fault.replace(" ", "-")
        return ":".join(filter(None, parts))

    @classmethod
    def parse(cls, text: str) -> Case:
        """Parse the text that `str` returns. Raises ValueError."""
        match = re.fullmatch(r"(\w+):(?:(.+):)?([1-9][0-9]{0,8}):([^:]+)", text)
        if match and match[1] in (*OPERATIONS, OTHER, CALL):
            position = match[1], unquote_to_bytes(match[2] or ""), int(match[3])
            if match[4] in KINDS_BY_NAME:
                return cls(*position, KINDS_BY_NAME[match[4]])
            if side := re.fullmatch(r"partition-of-(n[1-9](?:-n[1-9])*)", match[4]):
                return cls(*position, "partition", tuple(side[1].split("-")))
        raise ValueError(
            f"{text!r} is not a valid case. Expected OPERATION[:KEY]:NUMBER:FAULT, such "
            f"as txn:balance:2:lost-response. The faults are {', '.join(KINDS_BY_NAME)}, "
            "and partitions such as partition-of-n1"
        )


def is_searched(request: Request) -> bool:
    """Return whether to inject faults at a request. Background requests are exempt: their number varies."""
    return not (request.is_probe or request.controls_watch or request.operation == "lease_keep_alive")


def explain_no_cases(kind: Kind) -> str:
    """Return why a run has no event at which this kind of fault can be injected."""
    match _SOURCES.get(kind):
        case ("watch event",):
            return "no watch received an event"
        case ("call",):
            return f"no {'action or try' if kind in ACTION_KINDS else 'call'} went through participant_url()"
        case ("renewal",):
            return "no lease was renewed"
    return "there was no write" if kind == "abandoned write" else "there was no request"


def identifying_keys(request: Request) -> list[bytes]:
    """Return the keys by which a case can identify a request. For `OTHER`, the path serves as the key."""
    if isinstance(request, Call):
        step = f"{request.branch_id}/{request.op}"
        return [b"", f"{step}{request.path}".encode(), step.encode()]
    keys = [request.path.encode()] if request.operation == OTHER else [span.key for span in request.keys]
    return list(dict.fromkeys([b"", *keys]))


def generate_cases(
    events: Sequence[Event],
    second_events: Sequence[Event],
    *,
    size: int,
    timeout_s: float,
    kinds: Collection[Kind] = DEFAULT_KINDS,
    zones: Sequence[str] = (),
) -> Iterator[tuple[Case, str | None]]:
    """Yield a case for each kind of fault at each event, paired with the reason to skip it, if any.

    `second_events` comes from a second run. Cases refer only to keys that occur in both runs, since the other
    keys are random.
    """
    recurring = {(event.request.operation, key) for event in second_events for key in event.numbers}
    for kind in kinds:
        supported = [event for event in events if event.supports(kind)]
        if kind == "expired lease":
            supported.sort(key=lambda event: event.numbers.get(ATTACHED, math.inf))
        for event in supported:
            operation, reason = event.request.operation, None
            key = next((key for key in event.numbers if key and (operation, key) in recurring), b"")
            if kind == "isolated leader" and size < 3:
                reason = "an election needs three nodes"
            elif kind in ("late request", "expired lease"):
                reason = _expiry_skip_reason(event.lease_ttl_s, timeout_s)
            elif kind in ACTION_KINDS:
                reason = _action_skip_reason(kind, event, events)
            elif kind == "slow call":
                reason = _slow_call_skip_reason(event)
            elif kind == "partition" and size < 2:
                reason = "a partition needs two nodes"
            for side in _partition_sides(size, zones) if kind == "partition" else [()]:
                yield Case(operation, key, event.numbers[key], kind, side), reason


def _partition_sides(size: int, zones: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the groups of nodes to cut off: each node and each zone, without equivalent partitions."""
    names = [f"n{number + 1}" for number in range(size)]
    groups: list[tuple[str, ...]] = [(name,) for name in names]
    if len(set(zones)) > 1:
        groups += [tuple(names[i] for i in range(size) if zones[i] == zone) for zone in zones]
    sides: list[tuple[str, ...]] = []
    for group in groups:
        if group not in sides and tuple(name for name in names if name not in group) not in sides:
            sides.append(group)
    return sides


def _action_skip_reason(kind: Kind, event: Event, events: Sequence[Event]) -> str | None:
    action, step = event.request, event.step
    assert isinstance(action, Call)
    if action.trans_type == "xa":
        return "an XA branch that its service has not registered gets no rollback"
    if not step.has_compensation:
        return "the step has no compensation"
    if step.has_check_back:
        return "the step has a check-back"
    calls = (other.request for other in events if isinstance(other.request, Call))
    if step.can_give_up or (kind == "late action" and any(call.compensates(action) for call in calls)):
        return None
    return "a saga without timeout_to_fail_s or retry_limit never gives up"


def _slow_call_skip_reason(event: Event) -> str | None:
    call = event.request
    assert isinstance(call, Call)
    if call.op == "try" or (call.trans_type, call.op) == ("xa", "action"):
        return "an initiator does not retry its call"
    return "the step has a check-back" if call.op == "action" and event.step.has_check_back else None


def _expiry_skip_reason(lease_ttl_s: int | None, timeout_s: float) -> str | None:
    if lease_ttl_s is None:
        return LEASES_HIDDEN
    if not lease_ttl_s:
        return "there was no lease to expire"
    return TTL_TOO_LONG if lease_ttl_s > timeout_s / 2 else None
