"""Locks a data directory that no member can start from, and finds out which member it belonged to."""

from __future__ import annotations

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
"""The errors that mean corrupt or missing data. Other storage errors mean that the disk fails, that files
were mixed up, or that a later release wrote them, and a new data directory is no remedy for that."""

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
    """The incarnations of the peers that it knows; empty if their file is damaged."""
    founder_urls: tuple[str, ...] = ()
    is_damaged: bool = False
    """Whether an inspection finds damage that prevents a start. A file that it cannot open is not damaged."""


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
    found, disk = inspect_directory(path), ReadOnlyDisk()
    identities = {segment.header.identity for segment in found.segments if segment.header is not None}
    founders = found.directory.members.values() if found.directory is not None else ()
    if found.directory is not None:
        identities.add(found.directory.identity)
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
        is_damaged=found.verdict is Verdict.DAMAGED
        and any(finding.kind == error.__name__ for finding in found.findings for error in DAMAGE_ERRORS),
    )
