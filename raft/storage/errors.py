"""Storage errors. Each has its own class, because each needs a different remedy.

All but two are StorageError, which is fatal: a node must not keep running on a disk that it cannot trust.
Every message names the file and says what to do.
"""

from raft.core.errors import RaftError, StorageError

REPLACE_MEMBER = (
    "remove this member from the cluster and add it again with an empty data directory, "
    "or restore the data directory from before the damage. Keep the damaged one until you have checked that "
    "the other members have your data"
)


class CorruptLog(StorageError):
    """Synced bytes of the log have changed. Nothing was modified."""

    suggests_replacement = True

    def __init__(self, path: str, offset: int, reason: str) -> None:
        super().__init__(f"{path} is corrupt at byte {offset}: {reason}. What to do: {REPLACE_MEMBER}")
        self.path = path
        self.offset = offset


class MissingSegment(StorageError):
    """A log file is missing."""

    suggests_replacement = True

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} is missing: {reason}. What to do: put the file back, or {REPLACE_MEMBER}")
        self.path = path


class WrongSegment(StorageError):
    """A log file belongs to another node, or has the wrong name."""

    suggests_replacement = True

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(
            f"{path} does not belong here: {reason}. What to do: put the right file back, or {REPLACE_MEMBER}"
        )
        self.path = path


class FormatTooNew(StorageError):
    """A later version of this program wrote the file."""

    def __init__(self, path: str, found: int, known: int) -> None:
        super().__init__(
            f"{path} has format version {found}, but this program only supports versions up to {known}. "
            f"What to do: run the newer version"
        )
        self.path = path


class LostDurableData(StorageError):
    """The log lacks data that was durable once, and too little is left to recover from (recovery.py). If the
    member started, it could vote twice."""

    suggests_replacement = True

    def __init__(self, paths: tuple[str, ...], reason: str) -> None:
        super().__init__(
            f"{' and '.join(paths)}: durable data is lost: {reason}. This member may have acknowledged "
            f"what it no longer has, so it must not vote. What to do: {REPLACE_MEMBER}"
        )
        self.paths = paths


class DataDirectoryLocked(StorageError):
    """Another process uses the data directory."""

    def __init__(self, path: str, holder: int | None) -> None:
        who = f"process {holder}" if holder else "another process"
        super().__init__(
            f"{path} is held by {who}. What to do: stop it, or give this one its own data directory"
        )
        self.holder = holder


class WrongIdentity(StorageError):
    """The data directory belongs to another node or another cluster."""


class UnexpectedId(WrongIdentity):
    """The directory's node id or cluster id is not the configured one."""

    suggests_replacement = True


class StateAheadOfLog(StorageError):
    """The state machine has applied entries that the log does not have."""

    suggests_replacement = True


class CorruptIdentity(StorageError):
    """A metadata file is unreadable, or there is a log but no identity.json."""

    suggests_replacement = True

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}. What to do: restore this file from a copy, or {REPLACE_MEMBER}")
        self.path = path


class IncarnationMismatch(RaftError):
    """A peer has a different data directory from the one known under its id. The peer is refused; this node
    is healthy. A wiped disk has forgotten its votes (known bug 47)."""

    def __init__(self, node_id: int, known: int, presented: int) -> None:
        super().__init__(
            f"member {node_id:x} has a data directory with incarnation {presented:016x} instead of the known "
            f"{known:016x}: its disk was wiped or replaced. What to do: remove the member and add it "
            f"again as a new one; its votes and acknowledgements are gone with the old disk"
        )
        self.node_id = node_id
        self.known = known


class TooManyPeers(RaftError):
    """More peers have sent a handshake than peers.json can hold."""


def os_reason(error: OSError, path: str) -> str:
    """Format an OSError with its file name, which defaults to `path`."""
    return f"{error.strerror or error} ({error.filename or path})"
