"""Opens a node's parts in order: the data directory with its lock and identity, the log, the core, and the
network. The network is last because a member must load its term, vote and log before responding to peers.

The parts are closed in reverse order, at shutdown or after a failed startup.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from ngrpc.sockets import forks
from raft.core.config import Config
from raft.core.errors import InvariantViolation, MemberRemoved, StorageError
from raft.core.raw_node import RawNode
from raft.core.types import NO_NODE, NodeId
from raft.core.view import RaftView
from raft.runtime import native_worker, startup
from raft.runtime.config import NodeConfig
from raft.runtime.factories import NodeFactories, RandomBits
from raft.runtime.membership.first_vote import FirstVote
from raft.runtime.membership.group import REMOVED_TEXT
from raft.runtime.membership.listed_address import listed_here, reconsider_copy
from raft.runtime.membership.members import Members, initial_membership
from raft.runtime.quiet_time import QuietTime
from raft.runtime.state_check import CheckedMachine
from raft.runtime.state_machine import StateMachine, use_directory
from raft.runtime.worker import ThreadWorker, Worker, run_in
from raft.storage.descriptors import hold_spares
from raft.storage.directory import DataDirectory
from raft.storage.disk import OsDisk
from raft.storage.errors import IncarnationMismatch, TooManyPeers
from raft.storage.last_append import LAST_APPEND_NAME, LastAppend, uptime_s
from raft.storage.log_store import LogStore
from raft.storage.recovery import open_log
from raft.transport.address import address_of
from raft.transport.describe import DescribeService
from raft.transport.grpc_transport import GrpcTransport
from raft.transport.interface import Transport
from raft.transport.options import LocalMember

logger = logging.getLogger(__name__)


class Closing:
    """A stack of cleanup steps. (contextlib.AsyncExitStack would keep running them after the event loop is
    gone.)"""

    def __init__(self) -> None:
        self._steps: list[Callable[[], Awaitable[object] | None]] = []

    def add(self, step: Callable[[], Awaitable[object] | None]) -> None:
        self._steps.append(step)

    async def close(self) -> None:
        """Run all steps in reverse order, even if one of them fails. Raises the first error."""
        failures: list[Exception] = []
        while self._steps:
            step = self._steps.pop()
            try:
                result = step()
                if result is not None:
                    await result
            except Exception as error:
                failures.append(error)
        if failures:
            raise failures[0]


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a node. All are open, but the transport is not listening yet."""

    closing: Closing
    directory: DataDirectory
    machine: StateMachine
    is_state_lost: bool
    """Whether the state must be restored from another member."""
    log_worker: Worker
    high_water_worker: Worker
    flush_worker: Worker
    snapshot_worker: Worker
    """Unlike the other workers, it is added to `closing` by Shutdown."""
    log: LogStore
    core: RawNode
    members: Members
    first_vote: FirstVote
    quiet_time: QuietTime
    transport: Transport
    describe_service: DescribeService | None
    """None with a network other than gRPC."""
    application_note: bytes
    random_bits: RandomBits

    def seen_incarnations(self) -> Mapping[NodeId, int]:
        identity = self.directory.identity
        return {**self.directory.incarnations, identity.node_id: identity.incarnation}


async def open_parts(
    config: NodeConfig,
    machine: StateMachine,
    closing: Closing,
    *,
    directory: DataDirectory | None,
    transport: Transport | None,
    wrap_transport: Callable[[Transport], Transport],
    make_worker: Callable[[str], Worker],
    application_note: bytes,
    factories: NodeFactories,
) -> tuple[NodeConfig, Parts]:
    """Open everything that Node.start describes. Also return the config, with omitted values filled in from
    the data directory and the membership. On error, the caller must close `closing`."""
    try:
        if directory is None:
            directory = startup.open_directory(config)
            closing.add(directory.close)
    finally:
        closing.add(machine.close)
    _guard_descriptors(directory, closing)
    name = f"{directory.identity.node_id:x}"
    log_worker = _log_worker(f"raft log {name}", make_worker, directory, factories)
    flush_worker = make_worker(f"raft flush {name}")
    closing.add(flush_worker.stop)
    closing.add(log_worker.stop)
    run_id = factories.random_bits(64) or 1
    config = startup.with_ids(config, directory)
    if directory.is_removed:
        raise MemberRemoved(REMOVED_TEXT)
    directory.check_log()
    use_directory(machine, directory.state_path)
    log = await _open_log(config, directory, machine, log_worker, closing, factories)
    high_water_worker = make_worker(f"raft high-water {name}")
    closing.add(high_water_worker.stop)
    if isinstance(machine, CheckedMachine) and directory.is_joined:
        await run_in(flush_worker, partial(machine.discard_initial_state, is_new=not log.last_index))
    startup_state = startup.examine(log, machine, directory)
    core = _make_core(_core_config(config, run_id, machine), directory, log, startup_state, factories)
    moved = startup.moved_members(config, directory)
    members = Members(config.node_id, directory.members, core.view.membership, moved)
    config = startup.with_own_urls(config, directory, members)
    if transport is None:
        await reconsider_copy(config, directory, members)
    # Refuse before taking a start id: a copy that kept using up ids could fail to detect its rollback.
    startup.refuse_known_copy(directory)
    directory.begin_start(factories.random_bits(32))
    first_vote = FirstVote(config, core, directory)
    if transport is None:
        transport = _grpc_transport(config, run_id, directory, core.view, members, first_vote)
    parts = Parts(
        closing=closing,
        directory=directory,
        machine=machine,
        is_state_lost=startup_state.is_state_lost,
        log_worker=log_worker,
        high_water_worker=high_water_worker,
        flush_worker=flush_worker,
        log=log,
        core=core,
        members=members,
        first_vote=first_vote,
        quiet_time=_quiet_time(directory, log, core.view, factories),
        transport=wrap_transport(transport),
        describe_service=transport.describe_service if isinstance(transport, GrpcTransport) else None,
        snapshot_worker=make_worker(f"raft snapshot {name}"),
        application_note=application_note,
        random_bits=factories.random_bits,
    )
    return config, parts


def _log_worker(
    name: str, make_worker: Callable[[str], Worker], directory: DataDirectory, factories: NodeFactories
) -> Worker:
    """Return the log's worker. It is the native one unless the caller has replaced the worker, the disk or
    the log, which a native write would bypass."""
    is_standard = (make_worker, type(directory.disk), factories.open_log) == (ThreadWorker, OsDisk, open_log)
    if is_standard and native_worker.IS_AVAILABLE and native_worker.has_real_threads():
        return native_worker.NativeWorker(name)
    return make_worker(name)


def _guard_descriptors(directory: DataDirectory, closing: Closing) -> None:
    """Reserve spare file descriptors, and close the lock in children forked while the node runs. Children
    forked earlier share the lock, so a program can open the directory and then daemonize."""
    if isinstance(directory.disk, OsDisk):
        closing.add(hold_spares())
    if (descriptor := directory.lock_descriptor) is not None:
        forks.close_on_fork(descriptor)
        closing.add(partial(forks.forget, descriptor))


async def _open_log(
    config: NodeConfig,
    directory: DataDirectory,
    machine: StateMachine,
    worker: Worker,
    closing: Closing,
    factories: NodeFactories,
) -> LogStore:
    loop = asyncio.get_running_loop()
    begin_s = loop.time()
    opening = partial(
        factories.open_log, directory.disk, directory.log_path, directory.identity, config.log_options()
    )
    log: LogStore = await run_in(worker, opening)
    closing.add(partial(run_in, worker, log.close))
    await run_in(worker, lambda: startup.finish_install(directory, log, machine.applied_index))
    logger.info(
        "the log has %d entries through index %d, and the state is at %d; loaded in %.2f s",
        log.last_index - log.first_index + 1,
        log.last_index,
        machine.applied_index,
        loop.time() - begin_s,
    )
    return log


def _core_config(config: NodeConfig, run_id: int, machine: StateMachine) -> Config:
    core_config = config.core_config(run_id)
    if isinstance(machine, CheckedMachine):
        # The callers of a CheckedMachine wait until other members have applied their commands.
        return replace(core_config, delays_commits=False, follower_commit=False)
    return core_config


def _make_core(
    config: Config,
    directory: DataDirectory,
    log: LogStore,
    startup_state: startup.StartupState,
    factories: NodeFactories,
) -> RawNode:
    try:
        raft = factories.make_raft(
            config,
            log=log,
            hard_state=log.hard_state,
            membership=initial_membership(directory.members),
            applied_index=startup_state.applied_index,
            random=random.Random(factories.random_bits(64)),
            is_recovering=startup_state.is_recovering,
        )
    except InvariantViolation as error:
        raise StorageError(f"the log in {directory.log_path} is inconsistent: {error}") from error
    return factories.make_core(raft)


def _quiet_time(
    directory: DataDirectory, log: LogStore, core: RaftView, factories: NodeFactories
) -> QuietTime:
    """Make the log record the time of its last append, and resume from the previously recorded time."""
    log.last_append = _last_append(directory, log) if factories.clock_s is uptime_s else None
    last_append_s = None if log.last_append is None else log.last_append.time_s
    return QuietTime(factories.clock_s, core, last_append_s)


def _last_append(directory: DataDirectory, log: LogStore) -> LastAppend:
    try:
        return LastAppend(directory.disk, directory.path, directory.starts, log.last_batch)
    except OSError as error:
        raise StorageError(
            f"{directory.path}/{LAST_APPEND_NAME} cannot be read or written: {error.strerror or error}. "
            f"What to do: repair the disk, then start the node again"
        ) from error


def _grpc_transport(
    config: NodeConfig,
    run_id: int,
    directory: DataDirectory,
    core: RaftView,
    members: Members,
    first_vote: FirstVote,
) -> GrpcTransport:
    identity = directory.identity
    local_member = LocalMember(
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        name=config.own_name,
        incarnation=identity.incarnation,
        run_id=run_id,
        addresses=tuple(map(address_of, config.own_peer_urls)),
        detects_second_cluster=config.detects_second_cluster,
    )
    peers, removed = members.peers(NO_NODE)
    listen = [address_of(url) for url in config.listen_peer_urls or config.own_peer_urls]
    admits = partial(admits_peer, members, directory)
    transport = GrpcTransport(
        local_member,
        peers,
        listen,
        admits,
        starts=first_vote,
        founding=startup.bootstrap_fingerprint(directory, core),
        copy_check=replace(
            startup.copy_check(config, directory, members),
            listed_here=partial(listed_here, config, directory, members),
        ),
        options=config.transport,
    )
    transport.set_peers(peers, removed)
    return transport


def admits_peer(members: Members, directory: DataDirectory, node_id: NodeId, incarnation: int) -> bool:
    """Whether a peer's incarnation is consistent with the member id that it claims. If so, and the member is
    known, record the incarnation."""
    known = members.known_incarnation(node_id)
    if known and known != incarnation:
        return False
    if node_id not in members.effective and node_id not in members.committed:
        # Either a new member not yet known here, or a peer with a bogus id. Do not record it: a flood of such
        # peers would fill the incarnation list and prevent new members from joining.
        return directory.incarnations.get(node_id, incarnation) == incarnation
    try:
        directory.remember_incarnation(node_id, incarnation)
    except IncarnationMismatch, TooManyPeers, ValueError:
        return False
    return True
