"""Locks an unusable data directory, and identifies the member that it belonged to."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raft.core.types import NodeId
from raft.storage.directory import (
    COPY_NAME,
    IDENTITY_NAME,
    INSTALLING_NAME,
    LOCK_NAME,
    PEERS_NAME,
    REMOVED_NAME,
    DirectoryLock,
    read_peers,
)
from raft.storage.errors import CorruptIdentity, CorruptLog, LostDurableData, MissingSegment
from raft.storage.inspection import ReadOnlyDisk, Verdict, inspect_directory
from raft.storage.last_append import LAST_APPEND_NAME
from raft.storage.past_terms import TERMS_NAME
from raft.storage.record import Identity
from raft.storage.starts import STARTS_NAME

DAMAGE_ERRORS: Final = (CorruptLog, MissingSegment, LostDurableData, CorruptIdentity)
"""The errors that indicate corrupt or missing data. A new data directory does not fix the other storage
errors: a failing disk, mixed-up files, or files from a later release."""

MEMBER_FILES: Final = (
    IDENTITY_NAME,
    PEERS_NAME,
    STARTS_NAME,
    LAST_APPEND_NAME,
    TERMS_NAME,
    INSTALLING_NAME,
    REMOVED_NAME,
    COPY_NAME,
    "state",
    "log",
)
"""The member's files in a data directory. If they are moved away in this order, no release starts from a
partly moved directory: a log without an identity is refused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Owner:
    """The member that a data directory belongs to."""

    identity: Identity
    incarnations: Mapping[NodeId, int]
    """The known peer incarnations; empty if peers.json is corrupt."""
    founder_urls: tuple[str, ...] = ()
    is_damaged: bool = False
    """Whether inspection found corruption that prevents startup. Files that cannot be opened do not count."""


@contextmanager
def locked(path: str) -> Iterator[None]:
    """Hold the lock of a directory without opening it. Raises DataDirectoryLocked, OSError."""
    lock = DirectoryLock(f"{path}/{LOCK_NAME}")
    try:
        yield
    finally:
        lock.release()


def find_owner(path: str) -> Owner | None:
    """Return the owner of a directory; None if no file names one, if the files disagree, or if it has never
    had a peer. Blocks: it reads the whole log. Raises OSError, FormatTooNew."""
    inspection, disk = inspect_directory(path), ReadOnlyDisk()
    identities = {segment.header.identity for segment in inspection.segments if segment.header is not None}
    founders = inspection.directory.members.values() if inspection.directory is not None else ()
    if inspection.directory is not None:
        identities.add(inspection.directory.identity)
    if len(identities) != 1 or not disk.exists(f"{path}/{PEERS_NAME}"):
        return None
    try:
        incarnations = read_peers(disk, path)
    except CorruptIdentity:
        incarnations = {}
    return Owner(
        identity=identities.pop(),
        incarnations=incarnations,
        founder_urls=tuple(url for member in founders for url in member.peer_urls),
        is_damaged=inspection.verdict is Verdict.DAMAGED
        and any(finding.kind == error.__name__ for finding in inspection.findings for error in DAMAGE_ERRORS),
    )
