"""The data directory: which member it belongs to, and which peers that member has seen.

    LOCK            held with flock by the process that uses the directory; contains its process id
    identity.json   cluster id, node id, incarnation, initial members: never modified. A member that
                    joined later also has the initial members, and is not among them
    peers.json      the known incarnations of the other members
    starts.json     this member's start ids, and each peer's latest start id (starts.py)
    last-append     when entries were last appended to the log (last_append.py)
    terms.json      the terms of the compacted part of the log (past_terms.py)
    installing.json exists while a snapshot is being installed, and identifies it
    removed.json    exists if this member was told that it was removed from the cluster
    copy.json       exists if this directory was found to be a copy of a running member's directory
    log/            the write-ahead log (log_store.py)
    state/          the state machine

The incarnation is a random number generated when the directory is created. Other members remember it. If a
known node id presents a different incarnation, its disk was lost, and with it the votes and acknowledgements
that it gave (known bug 47).

Crash safety: the directory is created first, then identity.json, then log/. A directory with neither
identity.json nor a log was never used, and is initialized again. A log without identity.json is corruption.
"""

import errno
import fcntl
import hashlib
import json
import os
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from raft.core.errors import ConfigError, StorageError
from raft.core.membership_codec import decode_membership, encode_membership
from raft.core.types import NO_NODE, LogIndex, Membership, NodeId, Term
from raft.storage.disk import Disk, OsDisk
from raft.storage.errors import (
    REPLACE_MEMBER,
    CorruptIdentity,
    DataDirectoryLocked,
    IncarnationMismatch,
    LostDurableData,
    TooManyPeers,
    UnexpectedId,
    WrongIdentity,
)
from raft.storage.high_water import HIGH_WATER_NAME
from raft.storage.json_file import read_json, write_json
from raft.storage.past_terms import PastTerms
from raft.storage.record import Identity
from raft.storage.segment import list_segments, remove_spares
from raft.storage.starts import STARTS_NAME, Starts

LOCK_NAME = "LOCK"
IDENTITY_NAME = "identity.json"
PEERS_NAME = "peers.json"
INSTALLING_NAME = "installing.json"
REMOVED_NAME = "removed.json"
COPY_NAME = "copy.json"
PEERS_MAX = 1024
"""The limit on stored peer incarnations. Clusters have few members; the limit protects the disk from a
flood of handshakes."""

_ID_MAX = (1 << 64) - 1


class InitialMember(NamedTuple):
    """A member of the cluster at bootstrap."""

    name: str
    peer_urls: tuple[str, ...]


def members_at(*addresses: str) -> dict[NodeId, InitialMember]:
    """Return a member for each address (host:port, or a URL), with the ids 1, 2, 3 and so on. All members
    must be given the same addresses in the same order. Raises ConfigError."""
    urls = [address if "://" in address else f"http://{address}" for address in addresses]
    if duplicates := sorted({url for url in urls if urls.count(url) > 1}):
        raise ConfigError(
            [f"{url} is given twice: each member needs an address of its own" for url in duplicates]
        )
    return {i: InitialMember(url.partition("://")[2], (url,)) for i, url in enumerate(urls, 1)}


def default_cluster_id(members: Mapping[NodeId, InitialMember]) -> int:
    """Derive a cluster id from the initial members. Every member must compute the same id at bootstrap, so
    this formula can never change."""
    text = json.dumps([[node_id, sorted(members[node_id].peer_urls)] for node_id in sorted(members)])
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8]) or 1


def random_incarnation() -> int:
    return secrets.randbits(64) or 1


class DataDirectory:
    """An open, locked data directory. Create it with `open`, keep it while the node runs, then `close` it."""

    def __init__(
        self,
        path: str,
        disk: Disk,
        lock: DirectoryLock | None,
        identity: Identity,
        members: Mapping[NodeId, InitialMember],
        incarnations: dict[NodeId, int],
        *,
        is_joined: bool,
        is_removed: bool,
    ) -> None:
        self.path = path
        self.disk = disk
        self.identity = identity
        self.members = members
        """The initial members, given at the first start: the configuration at index 0."""
        self.is_joined = is_joined
        """Whether this member joined an existing cluster. Then it is not among `members`."""
        self.is_removed = is_removed
        """Whether this member was permanently removed from the cluster. No id is used twice."""
        self._lock = lock
        self._incarnations = incarnations
        self.starts = Starts.read(disk, path)
        self.terms = PastTerms(disk, path)
        self._has_state_without_log = (  # before a state machine creates its files
            not disk.exists(f"{self.log_path}/{HIGH_WATER_NAME}")
            and disk.exists(self.state_path)
            and bool(disk.listdir(self.state_path))
        )

    @staticmethod
    def is_used(path: str) -> bool:
        """Return whether a member has used this directory. Neither locks nor changes it."""
        return os.path.lexists(os.path.join(path, IDENTITY_NAME))

    @classmethod
    def open(
        cls,
        path: str,
        *,
        cluster_id: int | None = None,
        node_id: NodeId | None = None,
        members: Mapping[NodeId, InitialMember] | None = None,
        is_joining: bool = False,
        disk: Disk | None = None,
        make_incarnation: Callable[[], int] = random_incarnation,
    ) -> DataDirectory:
        """Lock the directory. At the first start, create it and its identity.

        The first start needs `node_id` and `members`. By default, `cluster_id` is derived from `members`. If
        `is_joining`, `members` are the cluster's initial members, this member is added later, and
        `cluster_id` is needed. At later starts `members` and `is_joining` are ignored, and any ids passed
        must match the stored ids. By default `disk` is the real file system, which is locked. Other disks
        are not shared, and need no lock.

        Raises DataDirectoryLocked, WrongIdentity, CorruptIdentity, FormatTooNew, and StorageError for file
        system errors.
        """
        lock = None
        try:
            if disk is None:
                disk = OsDisk()
                path = os.path.abspath(path)
                make_directories(disk, path)
                lock = DirectoryLock(f"{path}/{LOCK_NAME}")
            else:
                make_directories(disk, path)
            identity, known_members, is_joined = _identity(
                disk, path, cluster_id, node_id, members, is_joining, make_incarnation
            )
            for name in ("log", "state"):
                disk.make_directory(f"{path}/{name}")
            disk.sync_directory(path)
            remove_spares(disk, f"{path}/log")
            return cls(
                path,
                disk,
                lock,
                identity,
                known_members,
                read_peers(disk, path),
                is_joined=is_joined,
                is_removed=_read_removed(disk, path, identity),
            )
        except OSError as error:
            _release(lock)
            raise StorageError(
                f"the data directory {path} cannot be opened: {error.strerror or error} "
                f"({error.filename or path}). What to do: make sure that this user can read and write it"
            ) from error
        except BaseException:
            _release(lock)
            raise

    @classmethod
    def open_read_only(cls, path: str, disk: Disk) -> DataDirectory:
        """Read a used directory without locking or modifying it.

        Raises FileNotFoundError if there is no identity, CorruptIdentity, FormatTooNew, OSError.
        """
        content = read_json(disk, path, IDENTITY_NAME)
        identity, members, is_joined = _decode_identity(content, f"{path}/{IDENTITY_NAME}")
        is_removed = _read_removed(disk, path, identity)
        incarnations = read_peers(disk, path)
        return cls(
            path, disk, None, identity, members, incarnations, is_joined=is_joined, is_removed=is_removed
        )

    @property
    def log_path(self) -> str:
        return f"{self.path}/log"

    @property
    def state_path(self) -> str:
        return f"{self.path}/state"

    @property
    def incarnations(self) -> Mapping[NodeId, int]:
        return self._incarnations

    def check_log(self) -> None:
        """Raise LostDurableData if a member that has run before has no log. Otherwise it would start with an
        empty log under its old incarnation, which its peers accept. It could then vote twice, and would lack
        entries that it acknowledged.

        A member without peers may be reset, by deleting both its log and its state.
        """
        needs_log = self._incarnations or (self.starts.own and self._has_state_without_log)
        if not needs_log or self.disk.exists(f"{self.log_path}/{HIGH_WATER_NAME}"):
            return
        # If there are segments, high_water.py raises the more precise error.
        if not self.disk.exists(self.log_path) or not list_segments(self.disk, self.log_path):
            raise LostDurableData((self.log_path,), "the log is gone, although this member has run before")

    def remember_incarnation(self, node_id: NodeId, incarnation: int) -> None:
        """Persist the incarnation of `node_id`, unless one is already known. Blocks the first time.

        Raises IncarnationMismatch if another one is known, or TooManyPeers: refuse that peer. Raises
        StorageError if the file cannot be written: fatal.
        """
        known = self._incarnations.get(node_id)
        if known == incarnation:
            return
        if known is not None:
            raise IncarnationMismatch(node_id, known, incarnation)
        if not 0 < node_id <= _ID_MAX or not 0 < incarnation <= _ID_MAX:
            raise ValueError("a node id and an incarnation must be nonzero 64-bit integers")
        if len(self._incarnations) >= PEERS_MAX:
            raise TooManyPeers(f"{self.path}/{PEERS_NAME} is full: it lists {PEERS_MAX} members")
        incarnations = {**self._incarnations, node_id: incarnation}
        content = {f"{peer:x}": f"{number:x}" for peer, number in sorted(incarnations.items())}
        self._write(PEERS_NAME, {"incarnations": content})
        self._incarnations = incarnations

    # Starts: see starts.py

    def begin_start(self, random_bits: int) -> None:
        """Persist a new start id, before any peer sees it. Blocks. Raises StorageError."""
        inodes = _inodes(self.path) if self._lock is not None else ()
        self._record_starts(lambda: self.starts.begin(random_bits, inodes))

    def trust_copy(self) -> None:
        """Accept this copied directory as current: no peer knows a later start. Raises StorageError:
        fatal."""
        self._record_starts(self.starts.trust_copy)

    def check_reported_start(self, start: int) -> bool:
        """Check `start`, the last start id of this member that a peer has seen. Return whether it is the
        first proof that this directory is a stale copy, which is then recorded. Raises StorageError:
        fatal."""
        return self._record_starts(lambda: self.starts.check_reported_start(start))

    def record_rollback(self) -> None:
        """Record that this directory is a stale copy made since the last start. Raises StorageError:
        fatal."""
        self._record_starts(self.starts.record_rollback)

    def remember_start(self, node_id: NodeId, start: int) -> None:
        """Persist a peer's latest start id. Blocks if it is new. Raises StorageError: fatal."""
        self._record_starts(lambda: self.starts.remember(node_id, start))

    def record_recovered(self) -> None:
        """Record that this member has regained everything it acknowledged. Raises StorageError: fatal."""
        self._record_starts(self.starts.record_recovered)

    def _record_starts[T](self, step: Callable[[], T]) -> T:
        try:
            return step()
        except OSError as error:
            raise self._unwritable(STARTS_NAME, error) from error

    # A snapshot replaces the state first, then the log. After a crash in between, installing.json tells
    # startup to reset the log to match the state (ADR 0006).

    def record_installing(self, index: LogIndex, term: Term, membership: Membership) -> None:
        """Durably record that a snapshot at `index` is about to replace the state. The entry there has
        `term`, and `membership` is in force. Blocks. Raises StorageError: fatal."""
        content = {"index": index, "term": term, "membership": encode_membership(membership).hex()}
        self._write(INSTALLING_NAME, content)

    def installing(self) -> tuple[LogIndex, Term, Membership] | None:
        """Return what `record_installing` wrote, or None after `clear_installing`. Raises CorruptIdentity,
        StorageError."""
        path = f"{self.path}/{INSTALLING_NAME}"
        if (content := self._read(INSTALLING_NAME)) is None:
            return None
        index, term = content.get("index"), content.get("term")
        if not isinstance(index, int) or not isinstance(term, int) or index < 1 or term < 1:
            raise CorruptIdentity(path, "a field is missing or invalid")
        try:
            return index, term, decode_membership(bytes.fromhex(content["membership"]))
        except (KeyError, TypeError, ValueError) as error:
            raise CorruptIdentity(path, f"a field is missing or invalid ({error})") from None

    def clear_installing(self) -> None:
        """Remove installing.json: the log now matches the state, or the state was not replaced. Blocks.
        Raises StorageError."""
        self._remove(INSTALLING_NAME)

    def record_removed(self) -> None:
        """Durably record that the cluster has removed this member. `is_removed` stays set after a restart.
        Blocks. Raises StorageError: fatal."""
        if self.is_removed:
            return
        self._write(REMOVED_NAME, {"node_id": f"{self.identity.node_id:x}"})
        self.is_removed = True

    def record_copy(self, original: str | None) -> None:
        """Durably mark this directory as a copy of the member at address `original`. None clears the mark.
        Blocks. Raises StorageError."""
        if original is None:
            self._remove(COPY_NAME)
            return
        content = {"incarnation": f"{self.identity.incarnation:x}", "original": original}
        self._write(COPY_NAME, content)

    def original(self) -> str | None:
        """Return the address that `record_copy` wrote, unless the directory has a new identity. Raises
        StorageError."""
        if (content := self._read(COPY_NAME)) is None:
            return None
        is_own = content.get("incarnation") == f"{self.identity.incarnation:x}"
        return str(content.get("original")) if is_own else None

    def _read(self, name: str) -> dict[str, Any] | None:
        try:
            return read_json(self.disk, self.path, name)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageError(f"{self.path}/{name} cannot be read: {error.strerror or error}") from error

    def _write(self, name: str, content: Mapping[str, Any]) -> None:
        try:
            write_json(self.disk, self.path, name, content)
        except OSError as error:
            raise self._unwritable(name, error) from error

    def _remove(self, name: str) -> None:
        try:
            self.disk.unlink(f"{self.path}/{name}")
            self.disk.sync_directory(self.path)
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._unwritable(name, error) from error

    def _unwritable(self, name: str, error: OSError) -> StorageError:
        return StorageError(
            f"{self.path}/{name} could not be written: {error.strerror or error}. "
            f"What to do: repair the disk, then start the node again"
        )

    @property
    def lock_descriptor(self) -> int | None:
        """The file descriptor that holds the lock, if there is one."""
        return None if self._lock is None else self._lock.fileno()

    def close(self) -> None:
        _release(self._lock)
        self._lock = None


class DirectoryLock:
    """An flock on a file. It is released when the process exits, for whatever reason. A child forked
    without exec would inherit it; a running node prevents that. Construction raises OSError, or
    DataDirectoryLocked with the holder's process id if that can be read."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            text = os.pread(self._descriptor, 32, 0).strip()
            os.close(self._descriptor)
            raise DataDirectoryLocked(path, int(text) if text.isdigit() else None) from None
        except BaseException:
            os.close(self._descriptor)
            raise
        # The process id is only informational, and cannot be written on a full disk. The flock is what locks.
        with suppress(OSError):
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, f"{os.getpid()}\n".encode(), 0)

    def fileno(self) -> int:
        return self._descriptor

    def release(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _release(lock: DirectoryLock | None) -> None:
    if lock is not None:
        lock.release()


def make_directories(disk: Disk, path: str) -> None:
    """Create `path` and missing parents, and make all these names durable.

    Until identity.json exists, every directory above it is synced, even an existing one: an earlier process
    may have created it and died before its sync. A directory without read permission was not created by us.
    """
    if disk.exists(f"{path}/{IDENTITY_NAME}"):
        return
    ancestors = [path]
    while parent := ancestors[-1].rpartition("/")[0]:
        ancestors.append(parent)
    for ancestor in reversed(ancestors):
        if not disk.exists(ancestor):
            disk.make_directory(ancestor)
        try:
            disk.sync_directory(ancestor.rpartition("/")[0] or "/")
        except PermissionError:
            pass
        except OSError as error:
            if error.errno != errno.EINVAL:  # squashfs, for example, is read-only
                raise


def _identity(
    disk: Disk,
    path: str,
    cluster_id: int | None,
    node_id: NodeId | None,
    members: Mapping[NodeId, InitialMember] | None,
    is_joining: bool,
    make_incarnation: Callable[[], int],
) -> tuple[Identity, Mapping[NodeId, InitialMember], bool]:
    """Read or create the identity and check the given ids. Also return whether this member joined."""
    file = f"{path}/{IDENTITY_NAME}"
    try:
        content = read_json(disk, path, IDENTITY_NAME)
    except FileNotFoundError:
        log = f"{path}/log"
        if disk.exists(log) and disk.listdir(log):
            raise CorruptIdentity(file, f"the file is gone, but {log} contains a log") from None
        if cluster_id is None and members and not is_joining:
            cluster_id = default_cluster_id(members)
        if cluster_id is None or node_id is None or members is None:
            raise WrongIdentity(
                f"{file} does not exist: this data directory was never used, and no initial cluster was "
                f"given. What to do: specify the correct data directory, or the initial cluster (in Python, "
                f"`node_id` and `members`)"
            ) from None
        identity = _make_identity(disk, path, cluster_id, node_id, members, is_joining, make_incarnation)
        return identity, dict(members), is_joining
    identity, known_members, is_joined = _decode_identity(content, file)
    for label, saved, expected in (
        ("cluster", identity.cluster_id, cluster_id),
        ("node", identity.node_id, node_id),
    ):
        if expected is not None and saved != expected:
            raise UnexpectedId(
                f"{file} says that this is the data of {label} {saved:x}, but expected {label} {expected:x}. "
                "What to do: give each node its own data directory, and the initial cluster that it was "
                f"first started with; if this node was removed and added under a new id, {REPLACE_MEMBER}"
            )
    return identity, known_members, is_joined


def _make_identity(
    disk: Disk,
    path: str,
    cluster_id: int,
    node_id: NodeId,
    members: Mapping[NodeId, InitialMember],
    is_joining: bool,
    make_incarnation: Callable[[], int],
) -> Identity:
    identity = Identity(cluster_id, node_id, make_incarnation())
    if not all(0 < number <= _ID_MAX for number in (*identity, *members)):
        raise ValueError("ids must be nonzero 64-bit integers")
    if is_joining and node_id in members:
        raise ValueError("a member that joins a cluster must not be one of its initial members")
    content: dict[str, Any] = {
        "cluster_id": f"{identity.cluster_id:x}",
        "node_id": f"{identity.node_id:x}",
        "incarnation": f"{identity.incarnation:x}",
        "members": {
            f"{member_id:x}": {"name": member.name, "peer_urls": list(member.peer_urls)}
            for member_id, member in members.items()
        },
    }
    if is_joining:
        content["joined"] = True
    write_json(disk, path, IDENTITY_NAME, content)
    return identity


def _decode_identity(
    content: dict[str, Any], file: str
) -> tuple[Identity, dict[NodeId, InitialMember], bool]:
    try:
        return _decode_fields(content)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise CorruptIdentity(file, f"a field is missing or invalid ({error})") from None


def _decode_fields(content: dict[str, Any]) -> tuple[Identity, dict[NodeId, InitialMember], bool]:
    identity = Identity(
        _id(content["cluster_id"]),
        _id(content["node_id"]),
        _id(content["incarnation"]),
    )
    members = {}
    for member_id, member in content["members"].items():
        urls = member["peer_urls"]
        if not isinstance(member["name"], str) or not all(isinstance(url, str) for url in urls):
            raise ValueError("a member's name and peer URLs must be strings")
        members[_id(member_id)] = InitialMember(member["name"], tuple(urls))
    is_joined = content.get("joined", False)
    if not isinstance(is_joined, bool):
        raise ValueError("joined must be true or false")
    return identity, members, is_joined


def _id(text: object) -> int:
    if not isinstance(text, str):
        raise ValueError("an id must be a string of hexadecimal digits")
    number = int(text, 16)
    if not NO_NODE < number <= _ID_MAX:
        raise ValueError(f"{text} is not an id")
    return number


def _inodes(path: str) -> tuple[int, ...]:
    """Return inode numbers, which differ in every copy of the directory, even under the same path."""
    return tuple(os.stat(f"{path}/{name}").st_ino for name in ("", IDENTITY_NAME, f"log/{HIGH_WATER_NAME}"))


def read_peers(disk: Disk, path: str) -> dict[NodeId, int]:
    try:
        content = read_json(disk, path, PEERS_NAME)
    except FileNotFoundError:
        return {}
    try:
        return {_id(peer): _id(number) for peer, number in content["incarnations"].items()}
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise CorruptIdentity(f"{path}/{PEERS_NAME}", f"a field is missing or invalid ({error})") from None


def _read_removed(disk: Disk, path: str, identity: Identity) -> bool:
    """Return whether removed.json exists. If it names another member, the directory was copied, and its
    contents cannot be trusted."""
    try:
        content = read_json(disk, path, REMOVED_NAME)
    except FileNotFoundError:
        return False
    if content.get("node_id") != f"{identity.node_id:x}":
        raise CorruptIdentity(f"{path}/{REMOVED_NAME}", "it does not belong to this member")
    return True
