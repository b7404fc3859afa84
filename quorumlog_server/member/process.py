"""Assembles a member of a cluster, runs it, and stops it.

The start, in this order, because each step protects the next:

    data directory   its lock keeps other processes away from these files. An empty member asks its
                     peers before it creates one (join.py)
    state            LevelDB, which only one process may open
    log, network     raft.Node: replays the log, votes, replicates
    gRPC server      answers clients, once the state has caught up with what was known to be committed
                     before the restart. Earlier, a serializable read could go back in time, and would find
                     nothing at all in a state that is being rebuilt
    publication      tells the other members, through the log, at which addresses clients reach this one
    "ready"          a line in the log: this member knows a leader and has served a write. Only now does
                     the service manager count it as started

Shutdown goes in reverse: the gRPC server refuses new requests, the node finishes those in flight and hands
over leadership, the gRPC server closes when all clients have their answers, and then the rest follows.

A member *steps aside* by stopping in the same way. It starts again in the same process, once it has room
(aside.py) or a new data directory (rejoin.py).

A second signal ends the process at once, which is no worse than a crash. Shutdown does not wait for a disk
that hangs: clients get their answers where possible, the reason is reported, and the process ends.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import logging
import os
import random
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import cache, partial
from typing import Any, Final

import ngrpc
from coordinator import RECORDS_PREFIX
from kvstore import (
    ApiContext,
    ApiSettings,
    AutoCompaction,
    AutoCompactor,
    GrpcServer,
    GrpcServerSettings,
    LeaseExpiry,
    Space,
    SpaceLimits,
    SpaceWatch,
    StateComparison,
    StateError,
    StateRepair,
    StateWorkStopped,
    Store,
    adopt_newest_format,
    allow_put_batches,
    build_methods,
    publish_labels,
    publish_member,
    shown_with_tls,
)
from kvstore.errors import SERVER_STOPPED, ApiError
from kvstore.server import AnyMethod
from kvstore.server.client_port import ClientPort
from kvstore.server.http import Handler, StoreHttpServer
from kvstore.store import open_provisionally
from kvstore.tasks.publication import keep_urls_published
from ngrpc.tls import server_credentials
from quorumlog_server.compiled import CONSEQUENCE, REMEDY, missing_modules
from quorumlog_server.descriptors import reserved_descriptors
from quorumlog_server.faults.client import COMPACT_TIMEOUT_S, SOCKET_NAME
from quorumlog_server.faults.control import FaultControl, FaultSocket, MemberName
from quorumlog_server.faults.observation import observe
from quorumlog_server.files import second_cluster
from quorumlog_server.files.disk_reserve import DiskReserve
from quorumlog_server.files.restored_note import read_base, read_recovery, read_source
from quorumlog_server.files.volume import Volume
from quorumlog_server.member import full_disk
from quorumlog_server.member.aside import OtherVoters, Step, SteppedAside, report_state_size, wait_aside
from quorumlog_server.member.certificates import check_certificates, monitored_certificates, transport_options
from quorumlog_server.member.data_directory import has_founded, open_directory, warn_of_outdated_beginning
from quorumlog_server.member.join import StoreJoinPolicy
from quorumlog_server.member.loop_watchdog import LoopWatchdog
from quorumlog_server.member.rejoin import finish_rejoining, may_rejoin, rejoin
from quorumlog_server.member.waiting import Waiting
from quorumlog_server.monitoring.aside import AsideStatus, Cause
from quorumlog_server.monitoring.forecast import DISK, QUOTA
from quorumlog_server.monitoring.monitor import Monitor, listening
from quorumlog_server.monitoring.unready import answer_unready
from quorumlog_server.release import release
from quorumlog_server.service_manager import notify
from quorumlog_server.settings.addresses import is_https, reachable_urls
from quorumlog_server.settings.flags import CoordinatorConfig, ServeConfig
from raft import (
    DataDirectory,
    FaultyTransport,
    InitialMember,
    ListenError,
    LogStalled,
    MemberRemoved,
    Node,
    NodeConfig,
    NodeId,
    RaftError,
    SecondCluster,
    Stopping,
    Transport,
    address_of,
    bootstrap,
    check_can_listen,
)

logger = logging.getLogger("quorumlog.serve")

EXIT_FATAL: Final = 1

HEARTBEAT_TICKS: Final = 2
"""Ticks per heartbeat. So a tick, the time unit of the Raft core, is half a heartbeat interval."""

COMMAND_SLACK_BYTES: Final = 64 * 1024
"""The log accepts this much more than the API, so that the API refuses large requests, with etcd's
message."""

TIGHT_LOG_SHARE: Final = 8
"""While the disk is nearly full, the log keeps only this fraction of --log-bytes-max: one eighth."""

FLUSH_PERCENTS: Final = (100, 90, 80)
"""Members flush their states at these percentages of --state-flush-bytes. All apply the same writes, so with
the same limit all disks would be busy at the same time."""

TRANSACTIONS_COMPACTION: Final = AutoCompaction("periodic", 3600)
"""Each step of a transaction is a write. Keeping the history of all of them would fill the disk."""

STOP_DRAIN_S: Final = 3.0
"""How long a stop waits for writes in the log. With a majority they take milliseconds, unless the disk is
busy. If the member gives up, their clients never learn whether the writes were applied."""

GRPC_GRACE_S: Final = 2.0
FEATURES_POLL_S: Final = 60.0
"""The interval between two checks of whether all members support a feature."""
STOP_S_MAX: Final = 10.0
"""The timeout of a clean stop. If it took longer, a supervisor might kill the process first."""
LAST_MESSAGE_S_MAX: Final = 2.0
"""The timeout for the last message of a member whose event loop hangs: standard error may hang as well."""
END_S_MAX: Final = 15.0
"""The deadline for the process to exit, whatever hangs."""

LEADER_ACK_STATEMENT: Final = (
    "A write acknowledged at level `leader` is NOT replicated. It is lost if the leader crashes permanently, "
    "is partitioned, or is deposed before a majority has it; losses are up to --max-unreplicated-* per "
    "leader change. Not linearizable, not part of the CP guarantee; never use for locks, leases or "
    "transactions."
)


class _EndedEarly(Exception):
    """The process should end before its start is done."""


def _is_from_closed_store(error: BaseException) -> bool:
    """A node that fails closes the store before it reports why, so others may notice that first."""
    return isinstance(error, ApiError) and error.message == SERVER_STOPPED.message


class Member:
    """One member, for the life of the process."""

    def __init__(
        self,
        config: ServeConfig,
        *,
        owns_process: bool = False,
        complain: Callable[[str], None] = logger.error,
    ) -> None:
        """`owns_process`: end the process with this member, by force if necessary. `complain` then gets the
        reason, since no exception reaches the caller."""
        self._complain = complain
        self._config = config
        self._owns_process = owns_process
        _null_device()  # a stop needs it, and may find no descriptor left
        self._ended = asyncio.Event()
        """Set by a signal, or by a fatal error, which is in `_fatal`."""
        self._fatal: BaseException | None = None
        self._is_stopping = False
        self._is_signalled = False
        self._aside = AsideStatus()
        self._is_state_discarded = False
        """Whether the state was discarded to make room, and no snapshot has replaced it yet. It must not be
        rebuilt from the log, which would fill the disk again."""
        self._faults: FaultyTransport | None = None
        """None without --enable-fault-injection: then nothing stands between the node and its network."""
        self._reserve = DiskReserve(config.data_dir, config.disk_reserve_bytes)

    async def run(self) -> None:
        """Serve until a signal. Raises the error if a fatal one ends it. For a full disk this member steps
        aside instead, and with --auto-join also for an unusable data directory."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal, number)
        while not self._ended.is_set():
            try:
                return await self._run_member()
            except (SteppedAside, RaftError, StateError, OSError) as error:
                await self._recover(error)

    async def _recover(self, error: Exception) -> None:
        """Return when this member can start again, or the process should end. Raises `error` if that is for
        an operator to cure."""
        config = self._config
        if isinstance(error, SteppedAside):
            cause = error.cause
        elif full_disk.is_disk_full(error, config.data_dir, self._reserve):
            logger.error("%s", error)
            cause = Cause.FULL_DISK
        elif may_rejoin(config, error) and not self._is_signalled:
            cause = Cause.UNUSABLE_DIRECTORY
        else:
            raise error
        await self._forget_run()
        if cause is Cause.UNUSABLE_DIRECTORY:
            with self._answering_only_probes(cause):
                await rejoin(config, error, Waiting(self._ended, self._aside.explain))
        else:
            await self._wait_for_room(cause)

    def stop(self) -> None:
        """Make `run` return soon, as a signal does."""
        self._is_signalled = True
        self._ended.set()

    async def _forget_run(self) -> None:
        """Prepare for another start in this process."""
        await asyncio.sleep(0)  # threads of the last run may have reported failures, which no longer matter
        self._fatal, self._is_stopping = None, False
        gc.unfreeze()
        if not self._is_signalled:
            faulthandler.cancel_dump_traceback_later()
            self._ended.clear()

    def _step_aside(self, cause: Cause) -> None:
        self._fail(SteppedAside(cause))

    @contextmanager
    def _answering_only_probes(self, cause: Cause) -> Iterator[None]:
        """During the block, tell probes on the client and metrics ports why this member has stepped aside."""
        config = self._config
        tls = None if config.client_tls is None else server_credentials(*config.client_tls)
        urls = (*config.listen_client_urls, *config.listen_metrics_urls)
        with self._aside.lasting(cause), listening(StoreHttpServer(self._aside.answer), urls, tls):
            yield

    async def _wait_for_room(self, cause: Cause) -> None:
        """Stay aside while the others have a leader. Without one, serve reads if a start is impossible."""
        await self._stay_aside(cause)
        while self._lacks_room_to_start():
            await self._serve_reads()
            if self._lacks_room_to_start():
                await self._stay_aside(cause)

    async def _stay_aside(self, cause: Cause) -> None:
        """Say why this member has stepped aside, and wait until it should return (aside.py)."""
        logger.warning(
            "this member has stepped aside: %s. It returns by itself when it has room, or when the others "
            "need it. What to do: remove other files from the disk of %s, or enlarge it",
            cause.text,
            self._config.data_dir,
        )
        notify(f"STATUS=stepped aside: {cause.text}")
        with self._answering_only_probes(cause):
            if await wait_aside(self._config, self._reserve, cause, self._ended) is Step.REPLACE_STATE:
                self._is_state_discarded = True
                self._aside.states_discarded += 1
        self._reserve.open()

    def _lacks_room_to_start(self) -> bool:
        return not self._ended.is_set() and not self._reserve.has_room_for_start()

    def _explain_to_probes(self, stack: AsyncExitStack) -> Callable[[str], None]:
        """Answer probes, and return a function that sets why this member is not ready."""
        try:
            probes = self._listen_for_probes(stack)
        except ListenError:  # a port that is taken is reported later, after the lock
            return lambda reason: None

        def explain(reason: str) -> None:
            probes.answer = partial(answer_unready, reason=reason)

        return explain

    async def _serve_reads(self) -> None:
        """Serve what is in the data directory until there is space for a start, the others have a leader, or
        the process should end."""
        config = self._config
        async with AsyncExitStack() as stack:
            self._listen_for_probes(stack)
            reading = full_disk.reading_context(config.data_dir, self._api_settings())
            context = await asyncio.to_thread(stack.enter_context, reading)
            await self._listen_for_clients(stack, build_methods(context), answer_unready, [])
            needed = f"{self._reserve.start_bytes >> 20} MiB"
            logger.warning(
                "the disk of %s is full, and this member only serves reads. What to do: free %s there, by "
                "removing other files or enlarging the disk. Then it resumes by itself",
                config.data_dir,
                needed,
            )
            notify(f"STATUS=disk full: serving reads only, until {needed} are free")
            replica = context.replica
            voters = OtherVoters(config, replica.cluster_id, replica.node_id, replica.members)
            while True:
                # Not at once: what the member itself has just freed may be gone soon.
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._ended.wait(), full_disk.POLL_INTERVAL_S)
                if not self._lacks_room_to_start() or await voters.ask():
                    return

    async def _run_member(self) -> None:
        stack = AsyncExitStack()
        try:
            with suppress(_EndedEarly):
                await self._start(stack)
            await self._ended.wait()
        except Exception as error:
            if _is_from_closed_store(error):
                await self._ended.wait()  # for the node's own error
            if self._fatal is None:  # else the start failed because the node had ended
                if not isinstance(error, (RaftError, StateError, OSError)):
                    raise
                self._fatal = error
        finally:
            self._is_stopping = True
            if self._fatal is None:  # otherwise the process fails, or goes on: systemd would then kill it
                notify("STOPPING=1\nSTATUS=stopping")
            if self._owns_process:
                _end_process_after(END_S_MAX)
            try:
                async with asyncio.timeout(STOP_S_MAX):
                    await stack.aclose()
            except TimeoutError:
                logger.error("the stop took longer than %g s and was given up", STOP_S_MAX)
                self._exit()
        if isinstance(self._fatal, LogStalled):
            # A normal exit would wait for threads of Python and LevelDB, which wait for the disk.
            self._exit()
        if self._fatal is not None:
            raise self._fatal
        logger.info("stopped")

    def _end_hanging(self, hung_s: float) -> None:
        """End the process because the event loop hangs. Called in the watchdog's thread.

        The loop may hold any lock, including that of the log output. Then the error message waits for it, but
        the exit does not.
        """
        _end_process_after(LAST_MESSAGE_S_MAX)
        self._complain(
            f"the event loop of the member in {self._config.data_dir} has stood still for {hung_s:.3g} s: "
            "most likely the disk hangs. Acknowledged writes are on disk; writes that were not answered "
            "may or may not have been applied. What to do: repair the disk, then start the member again",
        )
        os._exit(EXIT_FATAL)

    def _exit(self) -> None:
        if self._fatal is not None:
            self._complain(str(self._fatal))
        _exit_now(EXIT_FATAL)

    async def _start(self, stack: AsyncExitStack) -> None:
        """Start everything, in the order that this file begins with; `stack` ends it in reverse. Raises
        _EndedEarly if the process should end before."""
        directory = await self._open_directory(stack)
        probes = self._listen_for_probes(stack)
        node, store = await self._start_node(stack, directory)
        if node.status().missing:
            warn_of_outdated_beginning(self._config, directory)
        await self._catch_up(node, store)
        self._start_watchdog(stack)
        monitor = await self._serve_clients(stack, node, store, probes)
        await self._start_tasks(stack, monitor, node, store)
        self._log_addresses(directory)

    async def _open_directory(self, stack: AsyncExitStack) -> DataDirectory:
        """Take the data directory, once it is sure that the rest of the start can use what it needs."""
        config = self._config
        check_certificates(config)
        self._reserve.open()
        async with AsyncExitStack() as waiting:
            directory = await open_directory(config, self._ended, self._explain_to_probes(waiting))
        if directory is None:
            raise _EndedEarly

        def close_directory() -> None:
            # If the log hangs, keep the lock until the process ends: only then can no write land any more.
            if not isinstance(self._fatal, LogStalled):
                directory.close()

        stack.callback(close_directory)
        self._reserve.open()  # again, for a volume that has come late
        self._run_in_background(stack, self._end_if_hidden(Volume(config.data_dir)), "volume")
        full_disk.remove_left_over(config.data_dir)
        for url in (*config.listen_client_urls, *config.listen_peer_urls, *config.listen_metrics_urls):
            check_can_listen(address_of(url, may_be_https=True))
        return directory

    async def _end_if_hidden(self, volume: Volume) -> None:
        self._fail(await volume.wait_hidden())
        if self._owns_process:
            self._exit()  # a clean stop would write into the other directory

    async def _start_node(self, stack: AsyncExitStack, directory: DataDirectory) -> tuple[Node, Store]:
        """Open the state, and start the node that changes it."""
        config, reserve, loop = self._config, self._reserve, asyncio.get_running_loop()
        base = read_base(config.data_dir)
        store = await self._open_store(directory, base)

        def state_failed(error: StateError) -> None:  # on whichever thread noticed it
            loop.call_soon_threadsafe(self._fail, error)

        def has_space_for_snapshot() -> bool:  # on the thread that receives it
            has_space = reserve.has_more()
            if not has_space and not store.has_set_aside():  # else StateRepair makes room
                loop.call_soon_threadsafe(self._step_aside, Cause.NO_ROOM_FOR_SNAPSHOT)
            return has_space

        store.on_failure = state_failed
        store.has_space = has_space_for_snapshot
        store.is_lost |= self._is_state_discarded and not store.applied_index
        node = await Node.start(
            _node_config(config, directory),
            store,
            directory=directory,
            wrap_transport=self._wrap_transport,
            application_note=base,
        )
        stack.push_async_callback(self._stop_node, node)
        self._run_in_background(stack, node.wait_stopped(), "node")
        self._run_in_background(stack, StateRepair(store, node).run(), "repair")
        if not reserve.has_more():  # before anybody measures again
            store.note_space(is_short=True)
            node.keep_log(config.log_bytes_max // TIGHT_LOG_SHARE)
        store.start(scrub_pause_s=config.corrupt_check_s)
        if self._faults is not None:
            await self._start_fault_injection(stack, self._faults, node, store)
        return node, store

    async def _start_tasks(self, stack: AsyncExitStack, monitor: Monitor, node: Node, store: Store) -> None:
        """Start what this member does beside answering requests."""
        config, context = self._config, monitor.context
        space = self._space_watch(context, node, self._reserve)
        await space.look()
        self._run_in_background(stack, space.keep_measuring(), "space")
        self._run_in_background(
            stack, monitor.forecast.run(partial(self._free_bytes, store)), "space forecast"
        )
        self._run_in_background(stack, report_state_size(node, store), "state size")
        if config.auto_compaction is not None:
            self._run_in_background(stack, self._compact(config.auto_compaction, context), "auto-compaction")
        if config.coordinator is not None:
            await self._run_coordinator(stack, config.coordinator, monitor, node)
        expiry = LeaseExpiry(context, now_s=asyncio.get_running_loop().time, sleep=asyncio.sleep)
        self._run_in_background(stack, expiry.run(), "leases")
        self._run_in_background(stack, self._publish(stack, context, space), "publish")
        if config.labels is not None:
            self._run_in_background(stack, publish_labels(context, config.labels), "labels")
        node.serve_joins(StoreJoinPolicy(config, store))
        if config.auto_join:
            self._run_in_background(stack, bootstrap.finish_joining(node, config.name), "promotion")
            self._run_in_background(stack, finish_rejoining(config, node, context), "rejoining")

    def _log_addresses(self, directory: DataDirectory) -> None:
        config = self._config
        if missing := missing_modules():
            reasons = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
            fallback = "serving with grpcio instead of ngrpc: " if ngrpc.WHY_GRPCIO else ""
            logger.warning(
                "%s%s (%s). %s See `quorumlog manual install`", fallback, CONSEQUENCE, reasons, REMEDY
            )
        logger.info(
            "member %x (%s) of cluster %x listens for clients on %s, for members on %s",
            directory.identity.node_id,
            config.name,
            directory.identity.cluster_id,
            ",".join(config.listen_client_urls),
            ",".join(map(self._shown_url, config.listen_peer_urls)),
        )

    def _listen_for_probes(self, stack: AsyncExitStack) -> StoreHttpServer:
        """Answer probes at --listen-metrics-urls from now on."""
        files = self._config.client_tls
        tls = None if files is None else server_credentials(*files)
        probes = StoreHttpServer(answer_unready)
        stack.enter_context(listening(probes, self._config.listen_metrics_urls, tls))
        return probes

    async def _open_store(self, directory: DataDirectory, base: bytes) -> Store:
        """Open the state, which may take minutes after an upgrade."""
        open_store = partial(
            open_provisionally,
            directory.state_path,
            base=base,
            flush_bytes=_own_flush_bytes(self._config.state_flush_bytes, directory),
            should_stop=self._ended.is_set,
        )
        try:
            return await asyncio.get_running_loop().run_in_executor(None, open_store)
        except StateWorkStopped as stopped:
            logger.info("%s; it starts over at the next start", stopped)
            raise _EndedEarly from None

    def _start_watchdog(self, stack: AsyncExitStack) -> None:
        """End the process if the event loop hangs."""
        config = self._config
        if not self._owns_process:
            return
        watch = LoopWatchdog(
            max(config.log_stall_exit_s, 3 * config.election_timeout_ms / 1000), self._end_hanging
        )
        watch.start()
        stack.callback(watch.stop)

    def _shown_url(self, peer_url: str) -> str:
        return peer_url if self._config.peer_tls is None else shown_with_tls(peer_url)

    def _wrap_transport(self, transport: Transport) -> Transport:
        if not self._config.is_fault_injection_enabled:
            return transport
        self._faults = FaultyTransport(transport, random.Random())
        return self._faults

    async def _start_fault_injection(
        self, stack: AsyncExitStack, faults: FaultyTransport, node: Node, store: Store
    ) -> None:
        def members() -> Iterator[MemberName]:
            try:
                published = store.published_members()
            except ApiError as error:
                if not _is_from_closed_store(error):
                    raise
                published = {}  # the members are then shown by their ids
            for node_id, member in node.members.items():
                name = published[node_id].name if node_id in published else ""
                yield MemberName(node_id, name, tuple(map(self._shown_url, member.peer_urls)))

        compact = partial(node.compact_log, timeout_s=COMPACT_TIMEOUT_S)
        control = FaultControl(node.node_id, faults, members, partial(observe, node, store), compact)
        faults_socket = FaultSocket(self._config.data_dir, control)
        await faults_socket.start()
        stack.push_async_callback(faults_socket.stop)
        logger.warning(
            "fault injection is enabled: whoever may write to %s can cut this member off",
            os.path.join(self._config.data_dir, SOCKET_NAME),
        )

    async def _stop_node(self, node: Node) -> None:
        await node.stop()
        try:
            await node.wait_stopped()
        except MemberRemoved:
            pass  # it was stopped anyway; the next start is told so
        except SecondCluster as error:
            self._fatal = error
            second_cluster.record(self._config.data_dir, error)
        except Exception as error:
            # The disk failed while the log or the state was being closed, so this was no clean stop.
            self._fatal = self._fatal or error

    async def _catch_up(self, node: Node, store: Store) -> None:
        """Return when the log has been replayed, and the state is whole."""
        replayed = asyncio.ensure_future(node.wait_replayed())
        ended = asyncio.ensure_future(self._ended.wait())
        try:
            await asyncio.wait((replayed, ended), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ended.cancel()
            replayed.cancel()
            # If the node failed, wait_stopped reports the reason.
            await asyncio.gather(replayed, ended, return_exceptions=True)
        if self._ended.is_set():
            raise _EndedEarly
        if not store.is_lost:
            self._is_state_discarded = False
        if not (store.is_lost or node.status().is_recovering):
            await asyncio.to_thread(store.remove_damaged)

    async def _serve_clients(
        self, stack: AsyncExitStack, node: Node, store: Store, probes: StoreHttpServer
    ) -> Monitor:
        if self._config.allows_leader_ack:
            logger.warning("--unsafe-allow-leader-ack: %s", LEADER_ACK_STATEMENT)
        context = ApiContext(store, node, self._api_settings())
        context.initial_names = {i: member.name for i, member in node.config.members.items()}
        context.recovery = read_recovery(self._config.data_dir)
        context.restored_from = read_source(self._config.data_dir)
        methods = build_methods(context)
        monitor = Monitor(context, node)
        monitor.aside = self._aside
        monitor.certificates = monitored_certificates(self._config)
        probes.answer = monitor.answer

        def end_monitor() -> None:
            probes.answer = answer_unready
            probes.disconnect()

        stack.callback(end_monitor)
        await self._listen_for_clients(stack, methods, monitor.answer, monitor.servers)

        async def wind_down() -> None:
            for server in monitor.servers:
                server.refuse()
            await node.drain()

        stack.push_async_callback(wind_down)
        return monitor

    def _api_settings(self) -> ApiSettings:
        config = self._config
        return ApiSettings(
            max_request_bytes=config.max_request_bytes,
            max_txn_ops=config.max_txn_ops,
            election_timeout_s=config.election_timeout_ms / 1000,
            strict_reconfig_check=config.strict_reconfig_check,
            allows_leader_ack=config.allows_leader_ack,
            has_peer_tls=config.peer_tls is not None,
            auth_token_ttl_s=config.auth_token_ttl_s,
            auth_allow_anonymous=config.auth_allow_anonymous,
            progress_interval_s=config.watch_progress_s,
            quota_backend_bytes=config.quota_backend_bytes,
            release=release(),
            reserved_prefix=RECORDS_PREFIX.encode(),  # even without a coordinator: others may run one
        )

    async def _listen_for_clients(
        self,
        stack: AsyncExitStack,
        methods: Mapping[str, AnyMethod],
        pages: Handler,
        servers: list[GrpcServer],
    ) -> None:
        """Start a server for each URL, and add it to `servers`."""
        config, tls = self._config, self._config.client_tls
        settings = GrpcServerSettings(
            max_request_bytes=config.max_request_bytes,
            max_concurrent_streams=config.max_concurrent_streams,
            keepalive_interval_s=config.keepalive_interval_s,
            keepalive_timeout_s=config.keepalive_timeout_s,
            spare_descriptors=reserved_descriptors(),
        )
        for url in config.listen_client_urls:
            credentials = ngrpc.server_credentials(*tls) if tls is not None and is_https(url) else None
            server = ClientPort(methods, settings, pages, credentials)
            servers.append(server)
            await server.start(address_of(url, may_be_https=True))
            stack.push_async_callback(server.stop, GRPC_GRACE_S)

    async def _compact(self, settings: AutoCompaction, context: ApiContext) -> None:
        """Compact old history until cancelled."""
        compactor = AutoCompactor(
            settings,
            context.replica,
            lambda: context.store.revision,
            now_s=asyncio.get_running_loop().time,
            sleep=asyncio.sleep,
            timeout_s=context.settings.request_timeout_s,
        )
        await compactor.run()

    async def _run_coordinator(
        self,
        stack: AsyncExitStack,
        settings: CoordinatorConfig,
        monitor: Monitor,
        node: Node,
    ) -> None:
        """Take part in distributed transactions."""
        from quorumlog_server.coordinator.service import coordinating  # imported late: it takes 150 ms
        from quorumlog_server.coordinator.signing_secrets import signing_keys
        from quorumlog_server.member.backend import member_backend
        from quorumlog_server.member.cluster_view import ClusterView

        config, context = self._config, monitor.context
        own_urls = (
            *config.listen_client_urls,
            *config.advertise_client_urls,
            *config.listen_peer_urls,
            *config.listen_metrics_urls,
        )
        view = ClusterView(config.name, node, context, self._faults)
        keys = await stack.enter_async_context(signing_keys(settings.signing_secret_file))
        running = coordinating(
            settings, config.name, member_backend(node, context, own_urls, view.observe), keys
        )
        monitor.coordinator = coordinator = await stack.enter_async_context(running)

        async def compact_once_used() -> None:
            await coordinator.is_used.wait()
            await self._compact(TRANSACTIONS_COMPACTION, context)

        if self._config.auto_compaction is None and not self._config.is_history_kept:
            self._run_in_background(stack, compact_once_used(), "compaction of transactions")

    def _space_watch(self, context: ApiContext, node: Node, reserve: DiskReserve) -> SpaceWatch:
        config = self._config

        def measure() -> Space:
            reserve.adjust()
            return Space(reserve.free_bytes())

        def make_way(is_tight: bool) -> None:
            node.keep_log(config.log_bytes_max // (TIGHT_LOG_SHARE if is_tight else 1))

        limits = SpaceLimits(config.disk_reserve_bytes, config.quota_backend_bytes)
        return SpaceWatch(context, limits, measure, make_way, partial(self._step_aside, Cause.FULL_DISK))

    async def _free_bytes(self, store: Store) -> dict[str, int]:
        """Return the bytes that are left under each limit."""
        free_bytes = {
            DISK: await asyncio.to_thread(self._reserve.free_bytes) - self._config.disk_reserve_bytes
        }
        if quota_bytes := self._config.quota_backend_bytes:
            free_bytes[QUOTA] = quota_bytes - store.usage().in_use_bytes
        return free_bytes

    async def _publish(self, stack: AsyncExitStack, context: ApiContext, space: SpaceWatch) -> None:
        notify("STATUS=waiting until a majority of the members runs")
        config = self._config
        listen_urls = config.coordinator.listen_urls if config.coordinator else ()
        coordinator_urls = reachable_urls(listen_urls, config.advertise_client_urls[0])
        await publish_member(
            context,
            config.name,
            config.advertise_client_urls,
            coordinator_urls=coordinator_urls,
            is_upgrade_finished=config.is_upgrade_finished,
        )
        await asyncio.to_thread(context.store.remove_damaged)  # if the replay alone could not justify that
        # Everything that exists now lives as long as the process: the garbage collector need not look at it.
        gc.collect()
        gc.freeze()
        # New ones are seldom in cycles: with Python's threshold of 700, sagas take 8 % more CPU time.
        gc.set_threshold(10_000)
        addresses = ",".join(self._config.listen_client_urls)
        logger.info("ready to serve client requests on %s", addresses)
        notify(f"READY=1\nSTATUS=serving clients on {addresses}")
        self._run_in_background(stack, space.keep_publishing(), "published space")
        publishing = keep_urls_published(context, config.advertise_client_urls, coordinator_urls)
        self._run_in_background(stack, publishing, "published URLs")
        self._run_in_background(stack, self._enable_features(context), "features")
        if self._config.corrupt_check_s:
            await StateComparison(context, self._config.corrupt_check_s).run()

    async def _enable_features(self, context: ApiContext) -> None:
        """Enable the newest storage format and batches of writes, where that needs no operator. Poll, since a
        member that prevents it may be removed."""
        while True:
            await adopt_newest_format(context)
            await allow_put_batches(context)
            await asyncio.sleep(FEATURES_POLL_S)

    def _run_in_background(self, stack: AsyncExitStack, work: Any, name: str) -> None:
        """Run `work` in the background. If it fails, its error ends the process, unless it only shows
        that the node has ended: that has a reason of its own."""
        task = asyncio.ensure_future(work)
        task.set_name(f"serve {name}")

        async def end() -> None:
            task.cancel()
            await asyncio.wait([task])

        def ended(done: asyncio.Task[None]) -> None:
            error = None if done.cancelled() else done.exception()
            if error is not None and not (isinstance(error, Stopping) or _is_from_closed_store(error)):
                self._fail(error)

        task.add_done_callback(ended)
        stack.push_async_callback(end)

    def _fail(self, error: BaseException) -> None:
        if self._fatal is None and not self._is_stopping:
            self._fatal = error
            self._ended.set()

    def _on_signal(self, number: int) -> None:
        name = signal.Signals(number).name
        if self._is_signalled:
            logger.warning("%s again: leaving at once", name)
            _exit_now(EXIT_FATAL)
        logger.info("%s: stopping", name)
        if self._owns_process:
            _end_process_after(END_S_MAX)
        self.stop()


def _end_process_after(after_s: float) -> None:
    """End the process with EXIT_FATAL after `after_s`, whatever it does then.

    When LevelDB is closed it waits for its own thread, and no Python code can run meanwhile. If the disk
    hangs, neither the event loop nor another thread could end the process. The timer of faulthandler runs
    outside of Python.
    """
    faulthandler.dump_traceback_later(after_s, exit=True, file=_null_device())


@cache
def _null_device() -> int:
    """Return a descriptor that discards output, and stays open until the process ends."""
    return os.open(os.devnull, os.O_WRONLY)


def _exit_now(status: int) -> None:
    """End without cleaning up, like a crash. Acknowledged writes are on disk."""
    logging.shutdown()
    os._exit(status)


def _own_flush_bytes(bytes_max: int, directory: DataDirectory) -> int:
    """Return after how many bytes this member flushes its state. One that joined later may get the same
    number as another."""
    rank = sum(node_id < directory.identity.node_id for node_id in directory.members)
    return bytes_max * FLUSH_PERCENTS[rank % len(FLUSH_PERCENTS)] // 100


def _node_config(config: ServeConfig, directory: DataDirectory) -> NodeConfig:
    identity = directory.identity
    members: dict[NodeId, InitialMember] = dict(directory.members)
    tick_s = config.heartbeat_interval_ms / HEARTBEAT_TICKS / 1000
    return NodeConfig(
        orders_proposals=False,  # as in etcd, concurrent requests have no order
        data_dir=directory.path,
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        members=members,
        transport=transport_options(config),
        founds_by_majority=config.allows_missing,
        detects_second_cluster=has_founded(directory),
        peer_urls=config.advertise_peer_urls,
        learners_max=config.learners_max,
        cluster_token=config.chosen_token,
        target_voters=config.target_voters,
        dead_voter_timeout_s=config.dead_voter_timeout_s,
        listen_peer_urls=config.listen_peer_urls,
        tick_interval_s=tick_s,
        heartbeat_ticks=HEARTBEAT_TICKS,
        election_timeout_ticks=round(config.election_timeout_ms / 1000 / tick_s),
        command_bytes_max=config.max_request_bytes + COMMAND_SLACK_BYTES,
        log_stall_exit_s=config.log_stall_exit_s,
        log_bytes_max=config.log_bytes_max,
        log_segment_bytes=config.log_segment_bytes,
        snapshot_bytes_per_s_max=config.snapshot_bytes_per_s_max,
        stop_drain_s=STOP_DRAIN_S,
        follower_commit=config.follower_commit,
        allows_leader_ack=config.allows_leader_ack,
        unreplicated_entries_max=config.unreplicated_entries_max,
        unreplicated_bytes_max=config.unreplicated_bytes_max,
        unreplicated_ms_max=config.unreplicated_ms_max,
    )
