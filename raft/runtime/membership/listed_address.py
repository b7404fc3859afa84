"""Checks whether a data directory that was rejected as a copy now runs at the member's address (ADR 0044).

An operator may have updated the member's peer URLs to point to the copy. A rejected copy receives no entries,
so its own log may lack that update, and it has to ask its peers for the member list.
"""

import logging
from functools import partial

from raft.core.types import NO_NODE
from raft.runtime.config import NodeConfig
from raft.runtime.membership.join_rules import described_clusters
from raft.runtime.membership.joining import ask_seeds, overlap
from raft.runtime.membership.members import Members
from raft.storage.directory import DataDirectory
from raft.transport.address import address_of, stored_address_of
from raft.transport.copies import first_reply
from raft.transport.handshake import PROBE_TIMEOUT_S, Handshaker, StartIdStore
from raft.transport.interface import TransportStats
from raft.transport.options import LocalMember
from raft.transport.stopped_member import holding_address

logger = logging.getLogger(__name__)


async def listed_here(config: NodeConfig, directory: DataDirectory, members: Members) -> list[str]:
    """Return this member's addresses from the newest member list known locally or to a peer, or an empty list
    if this process advertises none of them."""
    identity = directory.identity
    peers = [address for peer in members.peers(NO_NODE)[0] for address in peer.addresses]
    clusters = described_clusters(await ask_seeds(config, peers, PROBE_TIMEOUT_S))
    own = members.effective.get(identity.node_id)
    lists = [(members.view.effective_index, own.peer_urls if own else ())]
    lists += [
        (cluster.applied_index, member.peer_urls)
        for cluster in clusters
        for member in cluster.members
        if (cluster.cluster_id, member.node_id, member.incarnation) == identity
    ]
    _, urls = max(lists)
    return list(map(stored_address_of, urls)) if overlap(urls, config.own_peer_urls) else []


async def reconsider_copy(config: NodeConfig, directory: DataDirectory, members: Members) -> None:
    """Clear the copy marker (copy.json) if a connection to the member's address reaches this process. It is
    not enough to advertise that address, since settings are copied too. Raises ListenError or
    StorageError."""
    if directory.original() is None or not (addresses := await listed_here(config, directory, members)):
        return
    cluster_id, node_id, incarnation = directory.identity
    async with holding_address(
        [address_of(url) for url in config.listen_peer_urls or config.own_peer_urls],
        config.transport,
        "the member there is starting",
        cluster_id=cluster_id,
        node_id=node_id,
        incarnation=incarnation,
    ) as run_id:
        own = LocalMember(
            cluster_id=cluster_id,
            node_id=node_id,
            name=config.own_name,
            incarnation=incarnation,
            run_id=run_id,
            addresses=tuple(map(address_of, config.own_peer_urls)),
        )
        prober = Handshaker(own, config.transport, TransportStats(), lambda *_: False, StartIdStore())
        answer = await first_reply(addresses, partial(prober.identify, node_id, incarnation))
    if answer is not None and answer.run_id == run_id:
        directory.record_copy(None)
        logger.info("%s is no longer marked as a copy: it is listed at %s", directory.path, answer.address)
