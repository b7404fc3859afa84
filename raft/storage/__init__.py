"""What a member stores on disk: its write-ahead log with term and vote, and its identity.

Read log_store.py first, then recovery.py. directory.py lists the files of a data directory.
"""

from raft.storage.compaction import SegmentSpan, compactable_index
from raft.storage.directory import DataDirectory, InitialMember
from raft.storage.disk import Disk, File, OsDisk, OsFile
from raft.storage.errors import (
    CorruptIdentity,
    CorruptLog,
    DataDirectoryLocked,
    FormatTooNew,
    IncarnationMismatch,
    LostDurableData,
    MissingSegment,
    TooManyPeers,
    WrongIdentity,
    WrongSegment,
)
from raft.storage.log_store import LogOptions, LogStore
from raft.storage.memory_disk import MemoryDisk, MemoryFile
from raft.storage.record import Identity
from raft.storage.recovery import RecoveryReport, open_log

__all__ = [
    "CorruptIdentity",
    "CorruptLog",
    "DataDirectory",
    "DataDirectoryLocked",
    "Disk",
    "File",
    "FormatTooNew",
    "Identity",
    "IncarnationMismatch",
    "InitialMember",
    "LogOptions",
    "LogStore",
    "LostDurableData",
    "MemoryDisk",
    "MemoryFile",
    "MissingSegment",
    "OsDisk",
    "OsFile",
    "RecoveryReport",
    "SegmentSpan",
    "TooManyPeers",
    "WrongIdentity",
    "WrongSegment",
    "compactable_index",
    "open_log",
]
