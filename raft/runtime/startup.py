"""Checks the log and the state that a member finds on disk at startup, before it joins the protocol.

If both are intact, the log is replayed from the state's applied index. If the log has lost its tail, the
member is *recovering*, and cannot vote until it has caught up with a leader. If the log does not continue
from the state, the state is *lost*, and nothing is applied until a peer sends a snapshot. If no peer could
repair the damage, startup fails with an error that says what to do.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from raft.core.errors import ConfigError, StorageError
from raft.core.term_history import NO_TERMS
from raft.core.types import LogIndex, Membership, NodeId
from raft.core.view import RaftView
from raft.runtime.config import NodeConfig
from raft.runtime.membership.members import Members, initial_membership
from raft.runtime.state_machine import StateMachine, can_snapshot
from raft.storage.directory import COPY_NAME, DataDirectory
from raft.storage.errors import StateAheadOfLog
from raft.storage.log_store import LogStore
from raft.transport.address import stored_address_of
from raft.transport.copies import CopyCheck
from raft.transport.interface import CopyOfMember

logger = logging.getLogger(__name__)


class StartupState(NamedTuple):
    applied_index: LogIndex
    """Where the log is replayed from; 0 if the state is lost."""
    is_recovering: bool
    """Whether this member may have lost entries that it acknowledged."""
    is_state_lost: bool
    """Whether the state must be restored from another member."""


def open_directory(config: NodeConfig) -> DataDirectory:
    """Open the data directory, creating it on first startup. Identity settings that `config` omits must
    already be stored there."""
    return DataDirectory.open(
        config.data_dir,
        cluster_id=config.cluster_id or None,
        node_id=config.node_id or None,
        members=config.members or None,
    )


def with_ids(config: NodeConfig, directory: DataDirectory) -> NodeConfig:
    """Return the settings with omitted ids filled in from the directory. Raises ConfigError if the directory
    belongs to another member or cluster."""
    problems = []
    identity = directory.identity
    node_id, cluster_id = config.node_id or identity.node_id, config.cluster_id or identity.cluster_id
    if (identity.cluster_id, identity.node_id) != (cluster_id, node_id):
        problems.append(
            f"{directory.path} belongs to member {identity.node_id:x} of cluster {identity.cluster_id:x}"
        )
    if config.members and set(directory.members) != set(config.members):
        known = ", ".join(f"{i:x}" for i in sorted(directory.members))
        problems.append(f"{directory.path} was created with different initial members: {known}")
    if problems:
        raise ConfigError(problems)
    return replace(config, node_id=node_id, cluster_id=cluster_id)


def with_own_urls(config: NodeConfig, directory: DataDirectory, members: Members) -> NodeConfig:
    """Return the settings with this member's URLs and name. If omitted, they come from the stored membership.
    Raises ConfigError if that has no URLs either."""
    local_member = members.effective.get(config.node_id)
    peer_urls = config.own_peer_urls or (local_member.peer_urls if local_member is not None else ())
    if not peer_urls:
        raise ConfigError([f"{directory.path} has no peer URLs stored for this member yet: set peer_urls"])
    initial = directory.members.get(config.node_id)
    return replace(
        config, peer_urls=peer_urls, name=config.own_name or (initial.name if initial is not None else "")
    )


def moved_members(config: NodeConfig, directory: DataDirectory) -> dict[NodeId, tuple[str, ...]]:
    """Return the configured peer URLs that differ from those stored at first startup."""
    return {
        node_id: member.peer_urls
        for node_id, member in config.members.items()
        if member.peer_urls != directory.members[node_id].peer_urls
    }


def refuse_known_copy(directory: DataDirectory) -> None:
    """Raise CopyOfMember if an earlier run found the directory to be a copy. Otherwise a supervisor would
    keep restarting the copy until the original is briefly down, and peers would then accept the copy as the
    original at a new address."""
    if (original := directory.original()) is not None:
        raise CopyOfMember(
            f"{directory.path} is a copy of the data directory of the member at {original}, and must not "
            "take part in that cluster. If that member has stopped for good and this copy should replace it, "
            "set the member's peer URL to this one (`quorumlog member update`, or Node.update_member) and "
            f"restart. If the other members have no majority, delete the file {directory.path}/{COPY_NAME}"
        )


def copy_check(config: NodeConfig, directory: DataDirectory, members: Members) -> CopyCheck:
    """Return the check that detects whether this process is a copy. A copy of a member without peers is
    harmless, and runs as a separate cluster."""

    def configured() -> list[str]:
        own = members.effective.get(config.node_id)
        return [stored_address_of(url) for url in own.peer_urls] if own and members.others else []

    def record(original: str) -> None:
        try:
            directory.record_copy(original)
        except StorageError as error:
            logger.warning("cannot record that this member is a copy: %s", error)

    has_moved = configured() != [stored_address_of(url) for url in config.own_peer_urls]
    return CopyCheck(configured, has_moved or directory.starts.is_copied, record)


def bootstrap_fingerprint(directory: DataDirectory, core: RaftView) -> Callable[[], int]:
    """Return a getter for the cluster's bootstrap fingerprint (raft/transport/handshake.py). It returns 0
    until the first entry is committed locally, or if that entry is in neither the log nor the stored term
    history."""
    fingerprint = 0

    def get() -> int:
        nonlocal fingerprint
        if not fingerprint and core.commit_index:
            terms = directory.terms.persisted.starts or NO_TERMS.through(1, core.log).starts
            fingerprint = terms[0].checksum if terms and terms[0].index == 1 else 0
        return fingerprint

    return get


def finish_install(directory: DataDirectory, log: LogStore, applied_index: LogIndex) -> None:
    """Complete a snapshot installation that a crash interrupted: reset the log to start after the snapshot.

    The state's index shows whether it was replaced. The intent record (`installing.json`) supplies the term,
    which a state need not store. Nothing can have been applied since, because entries after the snapshot are
    written only after the log is reset.
    """
    intent = directory.installing()
    if intent is None:
        return
    index, term, membership = intent
    if applied_index == index:
        is_in_log = log.first_index - 1 <= index <= log.last_index and log.term(index) == term
        if not is_in_log:
            log.reset(index, term, membership)
    directory.clear_installing()


def examine(log: LogStore, machine: StateMachine, directory: DataDirectory) -> StartupState:
    """Decide where to resume. Raises StorageError if data is lost and no other member could restore it."""
    node_id, applied_index = directory.identity.node_id, machine.applied_index
    known = log.memberships()
    membership = known[-1][1] if known else initial_membership(directory.members)
    is_recovering = _has_lost_data(log, membership, node_id, directory.log_path)
    is_ahead = is_state_ahead(log, applied_index)
    if applied_index > log.last_index and not is_ahead:
        raise StateAheadOfLog(
            f"the state machine has applied entry {applied_index}, but the log in "
            f"{directory.log_path} has entries {log.first_index} to {log.last_index}. What to do: if the "
            "two were not mixed up, move them aside, remove this member from the cluster and add it again"
        )
    is_short = applied_index < log.first_index - 1
    is_state_lost = getattr(machine, "is_lost", False) or is_short or is_ahead
    if is_state_lost:
        reason = getattr(machine, "lost_reason", "") or f"{directory.state_path} is at entry {applied_index}"
        problem = (
            f"the state is lost ({reason}), and the log in {directory.log_path}, which begins at entry "
            f"{log.first_index}, cannot rebuild it"
        )
        if not can_snapshot(machine) or not membership.members - {node_id}:
            raise StorageError(
                f"{problem}. What to do: put back what is missing or damaged. If you cannot: in a cluster of "
                "one, restore from a backup; otherwise move this directory aside, remove this member and add "
                "it again"
            )
        if is_short:
            logger.warning("%s. If no other member has it, put back what is missing or damaged", problem)
        applied_index = 0
    return StartupState(applied_index, is_recovering or directory.starts.is_rolled_back, is_state_lost)


def is_state_ahead(log: LogStore, applied_index: LogIndex) -> bool:
    """Whether the log of a recovering member may lack the entry that its state ends with.

    A log that lost its tail may be older than the state: the entry at the state's index may be missing, or
    may be an old leader's entry that was overwritten in the lost part. Only the log's own commit index is
    reliable. Treating the log as committed up to the state's index would spread that error to other members.
    """
    return log.lost_batch > 0 and applied_index > log.hard_state.commit_index


def _has_lost_data(log: LogStore, membership: Membership, node_id: NodeId, path: str) -> bool:
    """Return whether the log has lost durable data, and log it. Raises StorageError if `membership` has no
    other voter that could restore it."""
    if not log.lost_batch:
        return False
    report = log.report
    loss = report.loss or f"found at an earlier start; batch {log.lost_batch} had been synced"
    if membership.voters == {node_id}:
        raise StorageError(
            f"the log in {path} has lost durable data ({loss}), and this member is the only voter: nobody "
            f"can restore what it acknowledged. What to do: put that file back, or restore the cluster from "
            "a backup"
        )
    logger.warning(
        "the log in %s has lost durable data (%s): it now ends at entry %d. This member may have "
        "acknowledged entries that it no longer has. It cannot vote or count toward a quorum until it has "
        "caught up with a leader. Check its disk.%s",
        path,
        loss,
        log.last_index,
        f" The truncated data was saved in {', '.join(report.torn_copies)}." if report.torn_copies else "",
    )
    return True
