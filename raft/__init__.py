"""Replicate your own state machine: see docs/raft/embedding.md, and Node.

These are the public names. Anything not listed here may change without notice.
"""

import logging
from typing import TYPE_CHECKING

from quorumlog._disk_sync import sync_file, sync_path
from raft import bootstrap
from raft.core.acks.types import (
    AckPolicy,
    AckRequirement,
    AckSettings,
    AckStage,
    AckState,
    LabelRule,
    OnTimeout,
    WaitPoint,
)
from raft.core.errors import (
    AcksMissing,
    Applied,
    ChangeRefusal,
    ChangeRefused,
    Compacted,
    ConfigError,
    JoinTimeout,
    MemberRemoved,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalDropped,
    ProposalIdReused,
    ProposalTooLarge,
    RaftError,
    Refused,
    ResultNotKept,
    StateDiverged,
    Stopping,
    StorageError,
    TransferFailed,
    Unavailable,
    UpgradeRequired,
)
from raft.core.placement import PRIORITY_LABEL
from raft.core.ready import Role
from raft.core.types import NO_NODE, LogIndex, Membership, NodeId, Term
from raft.json_machine.machine import JsonMachine
from raft.row_machine.rows import Rows
from raft.runtime.applier import StateMachineError
from raft.runtime.committed import CommittedCommand
from raft.runtime.config import NodeConfig
from raft.runtime.log_entries import LogEntry
from raft.runtime.log_stalls import LogStalled
from raft.runtime.membership.leader_changes import LeaderChange
from raft.runtime.membership.members import MemberInfo
from raft.runtime.node import Node
from raft.runtime.offline_log import ReplayedLog, replay_log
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
from raft.runtime.status import NodeStatus
from raft.semisync.health import AckHealth
from raft.semisync.leader_acks import LeaderAck, LeaderAckRefused, WriteFate
from raft.semisync.requests import AckedResult, AckRequest, PolicyUnmet
from raft.storage.directory import DataDirectory, InitialMember, members_at
from raft.storage.errors import DataDirectoryLocked, WrongIdentity
from raft.storage.inspection import Inspection, Verdict, inspect_directory
from raft.transport.describe import describe_cluster
from raft.transport.faulty_transport import Direction, FaultyTransport, Link, LinkRule
from raft.transport.interface import (
    ClusterDescription,
    CopyOfMember,
    DescribeFailed,
    IdentityRefused,
    ListenError,
    SecondCluster,
    Transport,
)
from raft.transport.memory_network import MemoryNetwork, MemoryTransport
from raft.transport.options import PeerTls, TransportOptions
from raft.transport.outsiders import OutsiderKind

if TYPE_CHECKING:
    from raft.row_machine.machine import RowMachine
else:

    def __getattr__(name: str) -> object:
        """Import RowMachine on first use: nothing else needs sqlite3, which some builds of Python lack."""
        if name != "RowMachine":
            raise AttributeError(f"module 'raft' has no attribute {name!r}")
        from raft.row_machine.machine import RowMachine

        return RowMachine


__all__ = [
    "NO_NODE",
    "PRIORITY_LABEL",
    "SNAPSHOT_CHUNK_BYTES",
    "SNAPSHOT_CHUNK_BYTES_MAX",
    "AckHealth",
    "AckPolicy",
    "AckRequest",
    "AckRequirement",
    "AckSettings",
    "AckStage",
    "AckState",
    "AckedResult",
    "AcksMissing",
    "Applied",
    "ChangeRefusal",
    "ChangeRefused",
    "ClusterDescription",
    "Command",
    "CommittedCommand",
    "Compacted",
    "ConfigError",
    "CopyOfMember",
    "DataDirectory",
    "DataDirectoryLocked",
    "DescribeFailed",
    "Direction",
    "FaultyTransport",
    "IdentityRefused",
    "InitialMember",
    "Inspection",
    "JoinTimeout",
    "JsonMachine",
    "LabelRule",
    "LeaderAck",
    "LeaderAckRefused",
    "LeaderChange",
    "Link",
    "LinkRule",
    "ListenError",
    "LogEntry",
    "LogIndex",
    "LogStalled",
    "MemberInfo",
    "MemberRemoved",
    "Membership",
    "MemoryNetwork",
    "MemoryTransport",
    "NoQuorum",
    "Node",
    "NodeConfig",
    "NodeId",
    "NodeStatus",
    "NotLeader",
    "OnTimeout",
    "OutcomeUnknown",
    "OutsiderKind",
    "Overloaded",
    "PeerTls",
    "PolicyUnmet",
    "ProposalDropped",
    "ProposalIdReused",
    "ProposalTooLarge",
    "QueriesUnsupported",
    "QueryFailed",
    "RaftError",
    "Refused",
    "ReplayedLog",
    "ResultNotKept",
    "Role",
    "RowMachine",
    "Rows",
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
    "Transport",
    "TransportOptions",
    "Unavailable",
    "UpgradeRequired",
    "Verdict",
    "WaitPoint",
    "WriteFate",
    "WrongIdentity",
    "bootstrap",
    "describe_cluster",
    "inspect_directory",
    "members_at",
    "replay_log",
    "sync_file",
    "sync_path",
]

# Without a handler, warnings would go to stderr even if the application has not configured logging.
logging.getLogger(__name__).addHandler(logging.NullHandler())
