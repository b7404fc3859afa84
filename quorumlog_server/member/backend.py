"""The store of this member, as the backend of its coordinator."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial

from coordinator.cluster import Observer
from coordinator.errors import Unavailable
from coordinator.storage.registry import addresses_of
from coordinator.storage.store_acks import StoreAcks
from coordinator.storage.store_kv import StoreKV
from kvstore import ApiContext, StateError, Store
from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server import alarms
from kvstore.server.storage_format import may_pack
from quorumlog._protocol.entries import FORMAT, FORMAT_STEPS
from quorumlog_server.coordinator.service import Backend
from raft import Node


def member_backend(node: Node, context: ApiContext, own_urls: Collection[str], observe: Observer) -> Backend:
    """`own_urls`: where this member serves everything but transactions, and what it advertises."""
    store = context.store
    return Backend(
        kv=StoreKV(store, node),
        cluster_id=node.cluster_id,
        leadership=_Leadership(node),
        has_space=lambda: not alarms.blocking(context),
        find_service=partial(addresses_of, store),
        own_urls=lambda: (*own_urls, *_advertised_urls(node, store)),
        observe_cluster=observe,
        ack_barrier=StoreAcks(node).barrier,
        outdated_members=partial(outdated_members, node, store),
        journal_format=partial(journal_format, node, store),
        may_pack=partial(may_pack, context),
        requires_login=lambda: store.auth.is_enabled,
    )


def _advertised_urls(node: Node, store: Store) -> Iterator[str]:
    for member in node.members.values():
        yield from member.peer_urls
    for published in store.published_members().values():
        yield from published.client_urls


def _published(store: Store) -> Mapping[int, PublishRequest]:
    """Return what the members have published. Raises Unavailable if the store is closed, or has no state."""
    try:
        return store.published_members()
    except (ApiError, StateError) as error:
        raise Unavailable(str(error), "no") from error


def outdated_members(node: Node, store: Store) -> list[str]:
    """Return the names of the members whose release cannot read the journals of workflows.

    A member that has published nothing yet does not count, or a new cluster with one member down could run no
    workflow. One of an earlier release counts even without a coordinator, since it does not publish that.
    """
    return [
        published.name
        for member_id, published in _published(store).items()
        if not published.knows_journals and member_id in node.members
    ]


def journal_format(node: Node, store: Store) -> int:
    """Return the newest format of journals that all members know. They count as in `outdated_members`."""
    members = _published(store).items()
    formats = (
        each.journal_format or FORMAT_STEPS for member_id, each in members if member_id in node.members
    )
    return min(formats, default=FORMAT)


class _Leadership:
    """Implements `coordinator.execution.membership.Leadership`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def is_held(self) -> bool:
        return self._node.leader == self._node.node_id
