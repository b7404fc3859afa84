"""What a member stores on disk: its write-ahead log with term and vote, and its identity.

Read log_store.py first, then recovery.py.

    log_store               writes the log and reads its entries
    log_index               the term and the position of each entry, in memory
    recovery                opens a log: detects torn writes, corruption and lost data, and repairs the tail
    record                  the format of the log's records
    segment                 the files of the log
    compaction              which segments can be dropped
    high_water              a second file that records how far the log was durable
    last_append             when entries were last appended, for the next process on the machine
    membership_history      which configuration was in force at which entry
    directory               the data directory: identity, lock, and what is known about other members
    starts, past_terms      files in it that detect a stale copy, and a snapshot from a divergent history
    json_file               atomic, checksummed writes of its small files
    disk, memory_disk       the real file system, and one in memory that can lose power
    descriptors             opens files while the process is at its limit of file descriptors
    inspection              read-only inspection of a data directory
    durations, errors       a latency histogram; the storage errors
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
