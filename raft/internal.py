"""Non-public names used by the store, the server and the CLI. They may change in any release."""

from raft.core.acks.policy import AckView, judge, policy_index
from raft.core.acks.types import ACK_REPLICAS_MAX, LABELS_MAX, TIMEOUT_MS_MAX, check_label
from raft.core.changes import unsatisfiable_reasons
from raft.core.errors import InvariantViolation
from raft.core.placement import LeaderReason
from raft.runtime.membership.members import check_peer_urls, logged_members, logged_membership
from raft.runtime.offline_log import StateLost, logged_commands
from raft.semisync.stats import WAIT_BUCKETS_MS, AckCounters, AckStats
from raft.storage.durations import BOUNDS_S, Durations
from raft.storage.last_append import uptime_s
from raft.transport.address import address_of, check_can_listen

__all__ = [
    "ACK_REPLICAS_MAX",
    "BOUNDS_S",
    "LABELS_MAX",
    "TIMEOUT_MS_MAX",
    "WAIT_BUCKETS_MS",
    "AckCounters",
    "AckStats",
    "AckView",
    "Durations",
    "InvariantViolation",
    "LeaderReason",
    "StateLost",
    "address_of",
    "check_can_listen",
    "check_label",
    "check_peer_urls",
    "judge",
    "logged_commands",
    "logged_members",
    "logged_membership",
    "policy_index",
    "unsatisfiable_reasons",
    "uptime_s",
]
