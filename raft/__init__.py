"""Replicate your own state machine: see docs/raft/embedding.md, and Node.

These are the public names; whatever is not listed here may change without notice.
"""

import logging

from raft import bootstrap
from raft.core.acks.policy import AckView, Judgement, judge, policy_index
from raft.core.acks.types import (
    ACK_REPLICAS_MAX,
    LABELS_MAX,
    TIMEOUT_MS_MAX,
    AckPolicy,
    AckRequirement,
    AckSettings,
    AckStage,
    AckState,
    LabelRule,
    OnTimeout,
    WaitPoint,
    check_label,
)
from raft.core.changes import unsatisfiable_reasons as impossible
from raft.core.errors import (
    AcksMissing,
    Applied,
    ChangeRefusal,
    ChangeRefused,
    Compacted,
    ConfigError,
    InvariantViolation,
    JoinTimeout,
    MemberRemoved,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalDropped,
    ProposalTooLarge,
    RaftError,
    Refused,
    StateDiverged,
    Stopping,
    StorageError,
    TransferFailed,
    Transferring,
    Unavailable,
    UpgradeRequired,
)
from raft.core.messages import MemberAcks
from raft.core.placement import PRIORITY_LABEL, LeaderReason
from raft.core.ready import Role
from raft.core.types import NO_NODE, LogIndex, Membership, NodeId, Term
from raft.json_machine.machine import JsonMachine
from raft.runtime.applier import StateMachineError
from raft.runtime.config import NodeConfig
from raft.runtime.log_entries import LogEntry
from raft.runtime.log_stalls import LogStalled
from raft.runtime.membership.leader_changes import LeaderChange
from raft.runtime.membership.members import (
    MemberInfo,
    check_peer_urls,
    logged_members,
    logged_membership,
)
from raft.runtime.membership.role_changes import RoleChange
from raft.runtime.node import Node
from raft.runtime.offline_log import LoggedCommand, ReplayedLog, logged_commands, replay_log
from raft.runtime.snapshots.queries import QueriesUnsupported, QueryFailed
from raft.runtime.state_machine import (
    SNAPSHOT_CHUNK_BYTES,
    SNAPSHOT_CHUNK_BYTES_MAX,
    Command,
    SnapshotChunk,
    SnapshotMachine,
    SnapshotSink,
    SnapshotSource,
    StateMachine,
)
from raft.runtime.stats import NodeStats
from raft.runtime.status import NodeStatus
from raft.semisync.health import AckHealth
from raft.semisync.leader_acks import LeaderAck, LeaderAckRefused, WriteFate
from raft.semisync.requests import AckedResult, AckRequest, PolicyUnmet
from raft.semisync.stats import WAIT_BUCKETS_MS, AckCounters, AckStats, MemberLag
from raft.storage.directory import DataDirectory, InitialMember, members_at
from raft.storage.durations import BOUNDS_S, Durations
from raft.storage.errors import DataDirectoryLocked, WrongIdentity
from raft.storage.inspection import Inspection, Verdict, inspect_directory
from raft.storage.last_append import machine_s
from raft.storage.sync import sync_file, sync_path
from raft.transport.address import address_of, check_can_listen
from raft.transport.describe import describe_cluster
from raft.transport.faulty_transport import Direction, FaultyTransport, Link, LinkFaultStats, LinkRule
from raft.transport.interface import (
    ClusterDescription,
    CopyOfMember,
    DescribedMember,
    DescribeFailed,
    IdentityRefused,
    ListenError,
    SecondCluster,
    Transport,
    TransportStats,
)
from raft.transport.memory_network import MemoryNetwork, MemoryTransport
from raft.transport.options import PeerTls, TransportOptions
from raft.transport.outsiders import OutsiderKind

__all__ = [
    "ACK_REPLICAS_MAX",
    "BOUNDS_S",
    "LABELS_MAX",
    "NO_NODE",
    "PRIORITY_LABEL",
    "SNAPSHOT_CHUNK_BYTES",
    "SNAPSHOT_CHUNK_BYTES_MAX",
    "TIMEOUT_MS_MAX",
    "WAIT_BUCKETS_MS",
    "AckCounters",
    "AckHealth",
    "AckPolicy",
    "AckRequest",
    "AckRequirement",
    "AckSettings",
    "AckStage",
    "AckState",
    "AckStats",
    "AckView",
    "AckedResult",
    "AcksMissing",
    "Applied",
    "ChangeRefusal",
    "ChangeRefused",
    "ClusterDescription",
    "Command",
    "Compacted",
    "ConfigError",
    "CopyOfMember",
    "DataDirectory",
    "DataDirectoryLocked",
    "DescribeFailed",
    "DescribedMember",
    "Direction",
    "Durations",
    "FaultyTransport",
    "IdentityRefused",
    "InitialMember",
    "Inspection",
    "InvariantViolation",
    "JoinTimeout",
    "JsonMachine",
    "Judgement",
    "LabelRule",
    "LeaderAck",
    "LeaderAckRefused",
    "LeaderChange",
    "LeaderReason",
    "Link",
    "LinkFaultStats",
    "LinkRule",
    "ListenError",
    "LogEntry",
    "LogIndex",
    "LogStalled",
    "LoggedCommand",
    "MemberAcks",
    "MemberInfo",
    "MemberLag",
    "MemberRemoved",
    "Membership",
    "MemoryNetwork",
    "MemoryTransport",
    "NoQuorum",
    "Node",
    "NodeConfig",
    "NodeId",
    "NodeStats",
    "NodeStatus",
    "NotLeader",
    "OnTimeout",
    "OutcomeUnknown",
    "OutsiderKind",
    "Overloaded",
    "PeerTls",
    "PolicyUnmet",
    "ProposalDropped",
    "ProposalTooLarge",
    "QueriesUnsupported",
    "QueryFailed",
    "RaftError",
    "Refused",
    "ReplayedLog",
    "Role",
    "RoleChange",
    "SecondCluster",
    "SnapshotChunk",
    "SnapshotMachine",
    "SnapshotSink",
    "SnapshotSource",
    "StateDiverged",
    "StateMachine",
    "StateMachineError",
    "Stopping",
    "StorageError",
    "Term",
    "TransferFailed",
    "Transferring",
    "Transport",
    "TransportOptions",
    "TransportStats",
    "Unavailable",
    "UpgradeRequired",
    "Verdict",
    "WaitPoint",
    "WriteFate",
    "WrongIdentity",
    "address_of",
    "bootstrap",
    "check_can_listen",
    "check_label",
    "check_peer_urls",
    "describe_cluster",
    "impossible",
    "inspect_directory",
    "judge",
    "logged_commands",
    "logged_members",
    "logged_membership",
    "machine_s",
    "members_at",
    "policy_index",
    "replay_log",
    "sync_file",
    "sync_path",
]

# A library is silent unless its user asks: without a handler, warnings would go to standard error.
logging.getLogger(__name__).addHandler(logging.NullHandler())
