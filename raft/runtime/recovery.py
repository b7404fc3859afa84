"""Makes the data directory of a new cluster of one, from a backup or from a stopped member's directory.

Either way the state arrives as a snapshot, so all of it is verified, and nothing else of the old cluster
comes along. The new cluster has a random id, which keeps the old members out.

Its log begins far beyond any index of the old cluster, which may have gone on after the backup. So no index
means two things: a reader's old position is `Compacted`, and an old proposal id is recognized as such. The
index is the time in microseconds, which also separates two clusters that were recovered from one backup.

The directory is built in `recovering/` inside it, and its files are then moved up: the log first, and the
identity last. So after a crash no member starts from a part of it.
"""

import logging
import os
import secrets
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from typing import Final, cast

from raft.core.errors import ConfigError, StorageError
from raft.core.types import LogIndex
from raft.runtime.applier import StateMachineError
from raft.runtime.backups import read_backup
from raft.runtime.config import NodeConfig
from raft.runtime.membership.members import initial_membership
from raft.runtime.offline_log import replay_log
from raft.runtime.state_check import CheckedMachine
from raft.runtime.state_machine import SnapshotMachine, SnapshotSource, finish_write, use_directory
from raft.storage.directory import IDENTITY_NAME, LOCK_NAME, DataDirectory, InitialMember, make_directories
from raft.storage.disk import OsDisk
from raft.storage.errors import DataDirectoryLocked, os_reason
from raft.storage.inspection import inspect_directory
from raft.storage.recovery import open_log
from raft.storage.unusable import locked

logger = logging.getLogger(__name__)

INDEX_GAP: Final = 1 << 40
"""More entries than a cluster appends after a backup."""

_STAGING_NAME: Final = "recovering"
_LEFTOVERS: Final = frozenset({LOCK_NAME, _STAGING_NAME, "lost+found"})


def recover_directory(config: NodeConfig, machine: SnapshotMachine, source: str) -> None:
    """Create `config.data_dir` with the state in `source`, which is left as it is. Blocks. Raises
    ConfigError, StorageError, UpgradeRequired."""
    _check_config(config)
    path = os.path.abspath(config.data_dir)
    staging = f"{path}/{_STAGING_NAME}"
    try:
        os.stat(source)
        _require_empty(path)
        make_directories(OsDisk(), path)
        with locked(path), ExitStack() as cleanup:
            _require_empty(path)
            shutil.rmtree(staging, ignore_errors=True)
            cleanup.callback(shutil.rmtree, staging, ignore_errors=True)
            cleanup.callback(machine.close)
            _build(config, machine, source, staging)
            machine.close()
            for name in ("log", "state", IDENTITY_NAME):
                os.rename(f"{staging}/{name}", f"{path}/{name}")
                OsDisk().sync_directory(path)
    except OSError as error:
        raise StorageError(f"the cluster was not recovered: {os_reason(error, path)}") from error


def _check_config(config: NodeConfig) -> None:
    problems = []
    if not config.own_peer_urls:
        problems.append("the member of a recovered cluster needs its peer_urls")
    if len(config.members) > 1:
        problems.append(
            "a recovered cluster begins with one member: leave out `members`, and let others join"
        )
    if config.cluster_id:
        problems.append(
            "a recovered cluster gets a random id, to keep old members out: leave out `cluster_id`"
        )
    if problems:
        raise ConfigError(problems)


def _require_empty(path: str) -> None:
    if os.path.exists(path) and set(os.listdir(path)) - _LEFTOVERS:
        raise StorageError(
            f"{path} is not empty, and a recovery overwrites nothing. What to do: choose a new data_dir, or "
            "move this one away. If it has been recovered already, call Node.start or Node.join"
        )


def _build(config: NodeConfig, machine: SnapshotMachine, source: str, path: str) -> None:
    node_id = config.node_id or 1
    members = {node_id: InitialMember(config.own_name, config.own_peer_urls)}
    with ExitStack() as stack:
        cluster_id = secrets.randbits(64) or 1
        directory = DataDirectory.open(path, cluster_id=cluster_id, node_id=node_id, members=members)
        stack.callback(directory.close)
        chunks: Iterator[bytes]
        if os.path.isdir(source):
            snapshot = stack.enter_context(closing(_last_state(machine, source, f"{path}/copy")))
            chunks = (chunk.data for chunk in snapshot.chunks(None))
        else:
            chunks = stack.enter_context(closing(read_backup(source)))
        use_directory(machine, directory.state_path)
        _restore(machine, chunks, source)
        index = _begin_history(machine)
        with closing(open_log(directory.disk, directory.log_path, directory.identity)) as log:
            log.reset(index, 1, initial_membership(members))


def _last_state(machine: SnapshotMachine, source: str, scratch: str) -> SnapshotSource:
    """Return the state of a stopped member after all of its log. It may not have learned of the last commits,
    although the old cluster has acknowledged them."""
    if not DataDirectory.is_used(source):
        raise StorageError(f"{source} is not the data directory of a member: it has no {IDENTITY_NAME}")
    found = inspect_directory(os.path.abspath(source))
    if found.holder is not None:
        raise DataDirectoryLocked(source, found.holder or None)
    cast("CheckedMachine", machine).use_copy_of(f"{source}/state", scratch)
    if replay_log(found, machine).has_lost_data:
        logger.warning("the log in %s has lost its end, so acknowledged commands may be missing", source)
    try:
        return machine.open_snapshot()
    except StateMachineError as error:
        raise StorageError(
            f"the log in {source} does not give the state that it gave before ({error}). What to do: recover "
            "with the program that the member ran"
        ) from error


def _restore(machine: SnapshotMachine, chunks: Iterable[bytes], source: str) -> None:
    sink = machine.begin_restore()
    with ExitStack() as on_error:
        on_error.callback(sink.discard)
        try:
            for data in chunks:
                sink.write(data)
            sink.finish()
        except ValueError as error:
            kind = type(machine).__name__
            raise StorageError(f"{source} does not hold an intact state of a {kind}") from error
        on_error.pop_all()
    sink.commit()
    machine.restore(sink, sink.index)  # type: ignore[attr-defined] # the ready-made sinks have it


def _begin_history(machine: SnapshotMachine) -> LogIndex:
    logger.info("recovering the state at index %d", machine.applied_index)
    index = time.time_ns() // 1000  # no log grows by an entry in each microsecond
    if index <= max(machine.applied_index, INDEX_GAP):  # a clock is wrong
        index = machine.applied_index + INDEX_GAP + secrets.randbelow(INDEX_GAP)
    cast("CheckedMachine", machine).begin_history(index)
    finish_write(machine)
    if machine.flush() != index:
        raise StorageError("the recovered state cannot be saved")
    return index
