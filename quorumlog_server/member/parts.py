"""Starts the parts of a member.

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
over leadership, the gRPC server closes when all clients have their answers, and then the rest follows. The
waits of these steps share one deadline (run.py).
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

from kvstore.tasks.lease_expiry import LeaseExpiry
from kvstore.tasks.publication import publish_labels
from quorumlog_server.files.volume import Volume
from quorumlog_server.member import full_disk
from quorumlog_server.member.certificates import check_certificates
from quorumlog_server.member.data_directory import open_directory, warn_of_outdated_beginning
from quorumlog_server.member.fault_injection import start_fault_injection
from quorumlog_server.member.join import StoreJoinPolicy
from quorumlog_server.member.node import catch_up, start_node
from quorumlog_server.member.ports import explain_to_probes, listen_for_probes, log_addresses, serve_clients
from quorumlog_server.member.rejoin import delete_outdated
from quorumlog_server.member.run import EndedEarly, Run
from quorumlog_server.member.tasks import compact, publish, run_coordinator, watch_space
from raft import DataDirectory, LogStalled, bootstrap
from raft.internal import address_of, check_can_listen


async def start_parts(run: Run) -> None:
    """Start everything. Raises EndedEarly if the run ends before that is done."""
    config = run.config
    directory = await _take_directory(run)
    probes = listen_for_probes(config, run.stack)
    node, store = await start_node(run, directory)
    if run.faults is not None:
        await start_fault_injection(run, run.faults, node, store)
    if node.status().missing:
        warn_of_outdated_beginning(config, directory)
    await catch_up(run, node, store)
    run.stack.enter_context(run.host.watching_loop())
    monitor = await serve_clients(run, node, store, probes)
    context = monitor.context
    space = await watch_space(run, monitor, node)
    if config.auto_compaction is not None:
        run.spawn(compact(config.auto_compaction, context), "auto-compaction")
    if config.coordinator is not None:
        await run_coordinator(run, config.coordinator, monitor, node)
    expiry = LeaseExpiry(context, now_s=asyncio.get_running_loop().time, sleep=asyncio.sleep)
    run.spawn(expiry.run(), "leases")
    run.spawn(publish(run, context, space), "publish")
    if config.labels is not None:
        run.spawn(publish_labels(context, config.labels), "labels")
    node.serve_joins(StoreJoinPolicy(config, store))
    if config.auto_join:
        run.spawn(bootstrap.finish_joining(node, config.name), "promotion")
        run.spawn(delete_outdated(node), "rejoining")
    log_addresses(config, directory)
    run.host.on_started(node, monitor)


async def _take_directory(run: Run) -> DataDirectory:
    """Take the data directory, once it is sure that the rest of the start can use what it needs."""
    config = run.config
    check_certificates(config)
    run.reserve.open()
    async with AsyncExitStack() as waiting:
        directory = await open_directory(config, run.ended, explain_to_probes(config, waiting))
    if directory is None:
        raise EndedEarly

    def close_directory() -> None:
        # If the log hangs, keep the lock until the process ends: only then can no write land any more.
        if not isinstance(run.fatal, LogStalled):
            directory.close()

    run.stack.callback(close_directory)
    run.reserve.open()  # again, for a volume that has come late
    run.spawn(_end_if_hidden(run, Volume(config.data_dir)), "volume")
    full_disk.remove_left_over(config.data_dir)
    for url in (*config.listen_client_urls, *config.listen_peer_urls, *config.listen_metrics_urls):
        check_can_listen(address_of(url, may_be_https=True))
    return directory


async def _end_if_hidden(run: Run, volume: Volume) -> None:
    run.fail(await volume.wait_hidden())
    run.host.abort(run.fatal)  # a clean stop would write into the other directory
