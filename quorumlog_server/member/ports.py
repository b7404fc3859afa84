"""The ports on which a member serves clients and probes."""

import logging
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import ngrpc
from coordinator import RECORDS_PREFIX
from kvstore.server import AnyMethod, ApiContext, ApiSettings, build_methods, shown_with_tls
from kvstore.server.ports.client_port import ClientPort
from kvstore.server.ports.grpc_server import GrpcServer, GrpcServerSettings
from kvstore.server.ports.http import Handler, StoreHttpServer
from kvstore.store import Store
from ngrpc.tls.credentials import server_credentials
from quorumlog_server.compiled import CONSEQUENCE, local_remedy, missing_modules
from quorumlog_server.descriptors import reserved_descriptors
from quorumlog_server.files import last_archived
from quorumlog_server.files.restored_note import read_recovery, read_source
from quorumlog_server.member.certificates import monitored_certificates
from quorumlog_server.member.run import Run
from quorumlog_server.monitoring.monitor import Monitor, listening
from quorumlog_server.monitoring.unready import answer_unready
from quorumlog_server.release import release
from quorumlog_server.settings.addresses import is_https
from quorumlog_server.settings.flags import ServeConfig
from raft import DataDirectory, ListenError, Node
from raft.internal import address_of

logger = logging.getLogger("quorumlog.serve")

GRPC_GRACE_S: Final = 2.0

LEADER_ACK_STATEMENT: Final = (
    "A write acknowledged at level `leader` is NOT replicated. It is lost if the leader crashes permanently, "
    "is partitioned, or is deposed before a majority has it; losses are up to --max-unreplicated-* per "
    "leader change. Not linearizable, not part of the CP guarantee; never use for locks, leases or "
    "transactions."
)


async def serve_clients(run: Run, node: Node, store: Store, probes: StoreHttpServer) -> Monitor:
    if run.config.allows_leader_ack:
        logger.warning("--unsafe-allow-leader-ack: %s", LEADER_ACK_STATEMENT)
    context = ApiContext(store, node, api_settings(run.config))
    context.initial_names = {i: member.name for i, member in node.config.members.items()}
    context.recovery = read_recovery(run.config.data_dir)
    context.restored_from = read_source(run.config.data_dir)
    context.last_archived_unix_s = last_archived.read(run.config.data_dir)
    methods = build_methods(context)
    monitor = Monitor(context, node)
    monitor.unready = run.unready
    monitor.certificates = monitored_certificates(run.config)
    probes.answer = monitor.answer

    def end_monitor() -> None:
        probes.answer = answer_unready
        probes.disconnect()

    run.stack.callback(end_monitor)
    await listen_for_clients(
        run.config, run.stack, methods, monitor.answer, monitor.servers, run.remaining_grace_s
    )

    async def wind_down() -> None:
        for server in monitor.servers:
            server.refuse()
        await node.drain(timeout_s=run.remaining_grace_s())

    run.stack.push_async_callback(wind_down)
    return monitor


def api_settings(config: ServeConfig) -> ApiSettings:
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


async def listen_for_clients(
    config: ServeConfig,
    stack: AsyncExitStack,
    methods: Mapping[str, AnyMethod],
    pages: Handler,
    servers: list[GrpcServer],
    remaining_grace_s: Callable[[], float] = lambda: GRPC_GRACE_S,
) -> None:
    """Start a server for each URL, and add it to `servers`. `remaining_grace_s` returns the longest time
    that a stopping server may give its clients."""

    async def stop(server: GrpcServer) -> None:
        await server.stop(min(GRPC_GRACE_S, remaining_grace_s()))

    tls = config.client_tls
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
        stack.push_async_callback(stop, server)


def listen_for_probes(config: ServeConfig, stack: AsyncExitStack) -> StoreHttpServer:
    """Start serving probes at --listen-metrics-urls."""
    files = config.client_tls
    tls = None if files is None else server_credentials(*files)
    probes = StoreHttpServer(answer_unready)
    stack.enter_context(listening(probes, config.listen_metrics_urls, tls))
    return probes


def explain_to_probes(config: ServeConfig, stack: AsyncExitStack) -> Callable[[str], None]:
    """Start serving probes, and return a function that sets the reason for not being ready."""
    try:
        probes = listen_for_probes(config, stack)
    except ListenError:  # a port in use is reported later, after the lock
        return lambda reason: None

    def explain(reason: str) -> None:
        probes.answer = partial(answer_unready, reason=reason)

    return explain


def log_addresses(config: ServeConfig, directory: DataDirectory) -> None:
    if missing := missing_modules():
        reasons = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
        fallback = "serving with grpcio instead of ngrpc: " if ngrpc.WHY_GRPCIO else ""
        logger.warning("%s%s (%s). %s", fallback, CONSEQUENCE, reasons, local_remedy())
    logger.info(
        "member %x (%s) of cluster %x listens for clients on %s, for members on %s",
        directory.identity.node_id,
        config.name,
        directory.identity.cluster_id,
        ",".join(config.listen_client_urls),
        ",".join(shown_url(config, url) for url in config.listen_peer_urls),
    )


def shown_url(config: ServeConfig, peer_url: str) -> str:
    return peer_url if config.peer_tls is None else shown_with_tls(peer_url)
