"""Parses the semi-sync options in a write's metadata, and builds the trailers that report the outcome.

Unrecognized options are rejected before the write is made. MongoDB once silently treated an unknown write
concern as a weaker one (Jepsen 4.2.6).
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from google.protobuf.message import Message

from kvstore.errors import (
    LEADER_ACK_DENIED,
    ApiError,
    Applied,
    Code,
    Trailers,
)
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    TxnResponse,
)
from kvstore.results import Result, revision_of
from kvstore.server.requests.calls import Call
from kvstore.write_effects import has_written, response_trailers
from raft import AckedResult, AckRequest, AckRequirement, AckStage, AckState, LeaderAck, PolicyUnmet
from raft.internal import ACK_REPLICAS_MAX, TIMEOUT_MS_MAX, AckView, unsatisfiable_reasons

ACK_KEY: Final = "x-ack"
"""The key that selects leader-only acknowledgement. Its only valid value is `leader`."""
REPLICAS_KEY: Final = "x-ack-replicas"
STAGE_KEY: Final = "x-ack-stage"
TIMEOUT_KEY: Final = "x-ack-timeout-ms"

MET_TRAILER: Final = "quorumlog-ack-met"
ACKED_TRAILER: Final = "quorumlog-acked"
NEEDED_TRAILER: Final = "quorumlog-ack-needed"
STATE_TRAILER: Final = "quorumlog-ack-state"
LEVEL_TRAILER: Final = "quorumlog-ack"
TERM_TRAILER: Final = "quorumlog-ack-term"
INDEX_TRAILER: Final = "quorumlog-ack-index"

OFF: Final = "off"
"""The state name while no policy is enabled."""

_KEYS: Final = (ACK_KEY, REPLICAS_KEY, STAGE_KEY, TIMEOUT_KEY)
_KEY_CHARS_SHOWN: Final = 40


class AckOptions(NamedTuple):
    request: AckRequest
    is_leader: bool
    """Whether the leader's disk alone is enough, which is weaker than a majority."""


def parse_ack_options(pairs: Sequence[tuple[str, str | bytes]]) -> AckOptions | None:
    """Parse the metadata under `ACK_KEY`. Return None if it has no ack options. Raises ApiError."""
    options: dict[str, str] = {}
    for key, value in pairs:
        if key != ACK_KEY and not key.startswith(ACK_KEY + "-"):
            continue
        if key not in _KEYS:
            raise _invalid(f"metadata {key[:_KEY_CHARS_SHOWN]} is unknown; use {', '.join(_KEYS)}")
        if key in options or not isinstance(value, str):
            raise _invalid(f"metadata {key} is duplicated or has a binary value")
        options[key] = value
    if not options:
        return None
    if ACK_KEY in options:
        if options[ACK_KEY] != "leader" or len(options) > 1:
            raise _invalid(f"metadata {ACK_KEY} must be leader and cannot be combined with {ACK_KEY}-*")
        return AckOptions(AckRequest(), True)
    stage = options.get(STAGE_KEY)
    if stage is not None and stage not in [each.value for each in AckStage]:
        raise _invalid(f"metadata {STAGE_KEY} must be persisted or applied")
    return AckOptions(
        AckRequest(
            replicas=_number(options, REPLICAS_KEY, 0, ACK_REPLICAS_MAX) or 0,
            stage=None if stage is None else AckStage(stage),
            timeout_ms=_number(options, TIMEOUT_KEY, 1, TIMEOUT_MS_MAX),
        ),
        False,
    )


def refuse_ack_options(call: Call) -> None:
    """Raise ApiError if a call that does not support ack options has any."""
    if parse_ack_options(call.metadata_under(ACK_KEY)) is not None:
        raise _invalid(
            "acknowledgements can be requested only for puts, deletes, compactions and txns that write"
        )


def check_satisfiable(request: AckRequest, view: AckView) -> None:
    """Raise ApiError if even all members together could not satisfy `request`, which would only time out."""
    if request.replicas:
        requirement = view.settings.policy.requirement
        requested = AckRequirement(request.replicas, counts_learners=requirement.counts_learners)
        reasons = unsatisfiable_reasons(requested, view.membership)
        if reasons:
            raise _invalid(f"metadata {REPLICAS_KEY}: {'; '.join(reasons)}")


def check_leader_ack(request: Message | None, *, is_allowed: bool) -> None:
    """Raise ApiError unless leader acks are allowed and `request` is a plain put or delete, whose response
    carries no data and on which nothing depends."""
    if not is_allowed:
        raise LEADER_ACK_DENIED.error()
    if isinstance(request, PutRequest):
        is_plain = not (request.lease or request.prev_kv or request.ignore_value or request.ignore_lease)
    else:
        is_plain = isinstance(request, DeleteRangeRequest) and not request.prev_kv
    if not is_plain:
        raise _invalid("x-ack: leader requires a single put or delete, without lease, prev_kv or ignore_*")


def ack_trailers(result: AckedResult) -> Trailers:
    return _trailers("yes" if result.is_met else "no", result)


def leader_trailers(ack: LeaderAck) -> Trailers:
    return ((LEVEL_TRAILER, "leader"), (TERM_TRAILER, str(ack.term)), (INDEX_TRAILER, str(ack.index)))


def policy_unmet(error: PolicyUnmet, result: Result, response: Message | None = None) -> ApiError:
    """Return the error for a write that was executed with `result`, but not acknowledged as the policy
    requires. `response` is what the client would otherwise have received.

    Clients retry a call that is UNAVAILABLE, so the code is ABORTED unless the write changed nothing.
    """
    facts = [f"revision {revision_of(result)}"]
    trailers = _trailers("no" if error.is_known else "unknown", error)
    if response is not None:
        trailers += response_trailers(response)
    if isinstance(response, TxnResponse):
        facts.insert(0, f"the {'then' if response.succeeded else 'else'} branch ran")
    text = _describe_unmet(error, *facts)
    if has_written(result):
        return ApiError(Code.ABORTED, f"etcdserver: committed, {text}", applied="yes", trailers=trailers)
    return ApiError(
        Code.UNAVAILABLE, f"etcdserver: nothing written, {text}", retryable=True, trailers=trailers
    )


def not_acquired(error: PolicyUnmet, applied: Applied) -> ApiError:
    """Return the error for a lock or election call that gave up because the ack policy was not met."""
    return ApiError(Code.ABORTED, f"etcdserver: not acquired, {_describe_unmet(error)}", applied=applied)


def _describe_unmet(error: PolicyUnmet, *facts: str) -> str:
    if error.is_known:
        return f"ack policy unmet ({', '.join((error.shortfall, *facts))})"
    text = "ack policy unknown: the leader changed, or this member stopped"
    return f"{text} ({', '.join(facts)})" if facts else text


def _trailers(met: str, outcome: AckedResult | PolicyUnmet) -> Trailers:
    return _format_trailers(met, outcome.acked, outcome.needed, outcome.state)


@lru_cache(maxsize=64)
def _format_trailers(met: str, acked: int, needed: int, state: AckState | None) -> Trailers:
    return (
        (MET_TRAILER, met),
        (ACKED_TRAILER, str(acked)),
        (NEEDED_TRAILER, str(needed)),
        (STATE_TRAILER, state.value if state is not None else OFF),
    )


def _number(options: dict[str, str], key: str, low: int, high: int) -> int | None:
    text = options.get(key)
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(high)) and low <= int(text) <= high):
        raise _invalid(f"metadata {key} must be an integer from {low} to {high}")
    return int(text)


def _invalid(text: str) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, f"etcdserver: {text}")
