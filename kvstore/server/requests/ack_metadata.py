"""The semi-sync acknowledgements that one write asks for in its metadata, and the trailers that report them.

Anything that is not understood is refused before the write happens. MongoDB once took an unknown write
concern for a weaker one, silently (Jepsen 4.2.6).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from google.protobuf.message import Message

from kvstore.errors import (
    LEADER_ACK_DENIED,
    ApiError,
    Code,
    Trailers,
)
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
)
from kvstore.server.requests.calls import Call
from raft import AckedResult, AckRequest, AckRequirement, AckStage, AckState, LeaderAck, PolicyUnmet
from raft.internal import ACK_REPLICAS_MAX, TIMEOUT_MS_MAX, AckView, unsatisfiable_reasons

ACK_KEY: Final = "x-ack"
"""Its only value is `leader`."""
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
"""The name of the state while no policy is on."""

_KEYS: Final = (ACK_KEY, REPLICAS_KEY, STAGE_KEY, TIMEOUT_KEY)
_KEY_CHARS_SHOWN: Final = 40


class AckOptions(NamedTuple):
    """What a request asks for."""

    request: AckRequest
    is_leader: bool
    """Weaker than a majority: the leader's disk is enough."""


def parse_ack_options(pairs: Sequence[tuple[str, str | bytes]]) -> AckOptions | None:
    """Return what metadata under `ACK_KEY` asks for; None if none of it is about acknowledgements. Raises
    ApiError."""
    found: dict[str, str] = {}
    for key, value in pairs:
        if key != ACK_KEY and not key.startswith(ACK_KEY + "-"):
            continue
        if key not in _KEYS:
            raise _bad(f"metadata {key[:_KEY_CHARS_SHOWN]} is unknown; use {', '.join(_KEYS)}")
        if key in found or not isinstance(value, str):
            raise _bad(f"metadata {key} is given twice, or as bytes")
        found[key] = value
    if not found:
        return None
    if ACK_KEY in found:
        if found[ACK_KEY] != "leader" or len(found) > 1:
            raise _bad(f"metadata {ACK_KEY} must be leader, and excludes other {ACK_KEY}-* metadata")
        return AckOptions(AckRequest(), True)
    stage = found.get(STAGE_KEY)
    if stage is not None and stage not in [known.value for known in AckStage]:
        raise _bad(f"metadata {STAGE_KEY} must be persisted or applied")
    return AckOptions(
        AckRequest(
            replicas=_number(found, REPLICAS_KEY, 0, ACK_REPLICAS_MAX) or 0,
            stage=None if stage is None else AckStage(stage),
            timeout_ms=_number(found, TIMEOUT_KEY, 1, TIMEOUT_MS_MAX),
        ),
        False,
    )


def refuse_ack_options(call: Call) -> None:
    """Refuse metadata about acknowledgements for a request that has none. Raises ApiError."""
    if parse_ack_options(call.metadata_under(ACK_KEY)) is not None:
        raise _bad(
            "acknowledgements can be requested only for puts, deletes, compactions and txns that write"
        )


def check_possible(request: AckRequest, view: AckView) -> None:
    """Refuse a request that all members together could not meet: it would only wait until its timeout. Raises
    ApiError."""
    if request.replicas:
        requirement = view.settings.policy.requirement
        asked = AckRequirement(request.replicas, counts_learners=requirement.counts_learners)
        lacking = unsatisfiable_reasons(asked, view.membership)
        if lacking:
            raise _bad(f"metadata {REPLICAS_KEY}: {'; '.join(lacking)}")


def check_leader_ack(request: Message | None, *, is_allowed: bool) -> None:
    """Refuse all but a plain put or delete, whose answer contains nothing and on which nothing depends.
    Raises ApiError."""
    if not is_allowed:
        raise LEADER_ACK_DENIED.error()
    if isinstance(request, PutRequest):
        is_plain = not (request.lease or request.prev_kv or request.ignore_value or request.ignore_lease)
    else:
        is_plain = isinstance(request, DeleteRangeRequest) and not request.prev_kv
    if not is_plain:
        raise _bad("x-ack: leader requires a single put or delete, without lease, prev_kv or ignore_*")


def trailers_of(result: AckedResult) -> Trailers:
    """Return the trailers of the answer to a write."""
    return _trailers("yes" if result.is_met else "no", result)


def leader_trailers(ack: LeaderAck) -> Trailers:
    return ((LEVEL_TRAILER, "leader"), (TERM_TRAILER, str(ack.term)), (INDEX_TRAILER, str(ack.index)))


def policy_unmet(error: PolicyUnmet, revision: int) -> ApiError:
    """Return the error for a write that is committed, but not acknowledged as the policy requires.

    The code is ABORTED: clients retry a call that is UNAVAILABLE, and they must not retry this write.
    """
    if error.is_known:
        text = f"committed, ack policy unmet ({error.shortfall}, revision {revision})"
    else:
        why = "the leader changed, or this member stopped"
        text = f"committed, ack policy unknown: {why} (revision {revision})"
    trailers = _trailers("no" if error.is_known else "unknown", error)
    return ApiError(Code.ABORTED, f"etcdserver: {text}", applied="yes", trailers=trailers)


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


def _number(found: dict[str, str], key: str, low: int, high: int) -> int | None:
    text = found.get(key)
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(high)) and low <= int(text) <= high):
        raise _bad(f"metadata {key} must be an integer from {low} to {high}")
    return int(text)


def _bad(text: str) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, f"etcdserver: {text}")
