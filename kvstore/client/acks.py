"""Per-write semi-sync acknowledgements: requesting more than a majority, and parsing the result.

Only quorumlog supports them (docs/raft/semi-sync.md). etcd accepts such a write and ignores the request.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from kvstore.client.results import AckReport
from kvstore.pb import ack_pb2

Stage = Literal["persisted", "applied"]
Fate = Literal["unknown", "committed", "lost", "pending"]

LEADER_ACK: Final = (("x-ack", "leader"),)
NO_ACKS_TEXT: Final = "the server reports no acknowledgements: it is not quorumlog, or an old version"


@dataclass(frozen=True, slots=True)
class AckWish:
    """The semi-sync acknowledgements that one write requires. It can strengthen the cluster's ack policy, but
    not weaken it."""

    replicas: int = 0
    """The number of members besides the leader that must acknowledge the write."""
    stage: Stage | None = None
    """Whether they must persist the write or also apply it. None uses the ack policy's stage."""
    timeout_s: float | None = None

    def metadata(self) -> tuple[tuple[str, str], ...]:
        pairs = [("x-ack-replicas", str(self.replicas))]
        if self.stage is not None:
            pairs.append(("x-ack-stage", self.stage))
        if self.timeout_s is not None:
            pairs.append(("x-ack-timeout-ms", str(max(1, round(self.timeout_s * 1000)))))
        return tuple(pairs)


class LeaderAck(NamedTuple):
    """A write acknowledged only by the leader. `Client.confirm_write` reports whether it was committed."""

    term: int
    index: int  # type: ignore[assignment] # shadows tuple.index, which is unused


_MET_VALUES: Final[dict[str, Literal["yes", "no", "unknown"]]] = {
    "yes": "yes",
    "no": "no",
    "unknown": "unknown",
}


def parse_write_outcome(message: ack_pb2.ConfirmWriteResponse) -> Fate:
    outcomes: dict[int, Fate] = {
        ack_pb2.ConfirmWriteResponse.COMMITTED: "committed",
        ack_pb2.ConfirmWriteResponse.LOST: "lost",
        ack_pb2.ConfirmWriteResponse.PENDING: "pending",
    }
    return outcomes.get(message.fate, "unknown")


def parse_ack_report(trailers: Mapping[str, str]) -> AckReport | None:
    """Parse the acknowledgements in a write's trailers. Return None if they are missing or malformed."""
    met = _MET_VALUES.get(trailers.get("quorumlog-ack-met", ""))
    if met is None:
        return None
    try:
        acked, needed = int(trailers["quorumlog-acked"]), int(trailers["quorumlog-ack-needed"])
        return AckReport(met, acked, needed, trailers["quorumlog-ack-state"])
    except KeyError, ValueError:
        return None


def parse_leader_ack(trailers: Mapping[str, str]) -> LeaderAck | None:
    """Parse the leader-only acknowledgement in a write's trailers. Return None if there is none."""
    try:
        return LeaderAck(int(trailers["quorumlog-ack-term"]), int(trailers["quorumlog-ack-index"]))
    except KeyError, ValueError:
        return None
