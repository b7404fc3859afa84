"""Adds a member with one call on each side: `Node.admit` in the cluster, and `Node.join` at the new member.

    unknown --admit--> learner --join--> has a data directory --catches up--> asks for promotion --> voter

The new member is identified by its peer URLs. All progress is in the cluster's configuration and in the new
data directory. So the calls may come in either order, and after a crash or a timeout the same call resumes.

The new member asks for its own promotion, since only it knows when its state machine is up to date. It never
takes an id under which a member has run, whose votes it would not know (trap 47).
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from raft.core.errors import (
    ChangeRefusal,
    ChangeRefused,
    ConfigError,
    JoinTimeout,
    OutcomeUnknown,
    RaftError,
    Stopping,
)
from raft.core.types import NodeId
from raft.runtime.config import NodeConfig
from raft.storage.directory import DataDirectory, InitialMember
from raft.transport.address import address_of, stored_address_of
from raft.transport.describe import describe_cluster
from raft.transport.interface import ClusterDescription, DescribeFailed

if TYPE_CHECKING:
    from raft.runtime.node import Node

T = TypeVar("T")

RETRY_INTERVAL_S: Final = 0.1
ATTEMPT_S_MAX: Final = 5.0
"""The timeout of one attempt. A request that was lost with its leader is repeated after this time."""

ID_BYTES: Final = 6
"""Such ids survive JSON parsers that use floating point."""

_RACES: Final = frozenset(
    {ChangeRefusal.ALREADY_MEMBER, ChangeRefusal.NOTHING_TO_DO, ChangeRefusal.TOO_MANY_LEARNERS}
)
"""Refusals that mean that an earlier attempt has succeeded, or that another member is joining."""


class NotYet(RaftError):
    """The other side has not done its part."""

    retryable = True


class Place(NamedTuple):
    """A member that was added to a cluster, and has never run."""

    cluster: ClusterDescription
    node_id: NodeId


def urls_of(addresses: str | Iterable[str]) -> tuple[str, ...]:
    """Return one or more addresses, each host:port or a URL, as URLs."""
    given = [addresses] if isinstance(addresses, str) else addresses
    return tuple(address if "://" in address else f"http://{address}" for address in given)


async def admit(node: Node, urls: Sequence[str], *, is_learner: bool, due_s: float) -> NodeId:
    """See Node.admit."""

    async def attempt(timeout_s: float) -> NodeId:
        await node.read_barrier(timeout_s=timeout_s)
        member = next((each for each in node.members.values() if overlap(each.peer_urls, urls)), None)
        if member is None:
            # Concurrent calls derive the same id, so they cannot add one address twice.
            seed = json.dumps([node.cluster_id, sorted(map(address_of, urls)), node.removed_members])
            node_id = int.from_bytes(hashlib.sha256(seed.encode()).digest()[:ID_BYTES]) or 1
            while node_id in node.members:  # it has moved to another address
                node_id += 1
            await node.add_member(node_id, urls, is_learner=True, timeout_s=timeout_s)
        elif not member.is_learner or (is_learner and member.incarnation):
            return member.node_id
        else:
            node_id = member.node_id
        reason = "it is a learner that has not finished Node.join"
        if problem := node.status().state_problem:
            reason += f". It needs a snapshot, which this member cannot send: {problem}"
        raise NotYet(f"{reason}. To give up, call remove_member({node_id:#x})")

    return await _retry(attempt, due_s, f"the member at {urls[0]} has not joined")


async def create_directory(config: NodeConfig, seeds: Sequence[str], due_s: float) -> None:
    """Wait until the cluster at the addresses `seeds` has admitted this member, and store its identity."""
    if not config.peer_urls or not seeds:
        raise ConfigError(["a new member needs peer_urls of its own, and the address of a running member"])
    if config.members:
        raise ConfigError(["a new member learns the members from the cluster: do not give `members`"])
    cluster, node_id = await _retry(
        lambda timeout_s: _find_place(config, seeds, timeout_s), due_s, "this member has not joined"
    )
    initial = {member.node_id: InitialMember("", member.peer_urls) for member in cluster.initial}
    DataDirectory.open(
        config.data_dir, cluster_id=cluster.cluster_id, node_id=node_id, members=initial, is_joining=True
    ).close()


async def _find_place(config: NodeConfig, seeds: Sequence[str], timeout_s: float) -> Place:
    answers = await asyncio.gather(
        *(describe_cluster(seed, timeout_s=timeout_s, options=config.transport) for seed in seeds),
        return_exceptions=True,
    )
    errors = [answer for answer in answers if isinstance(answer, BaseException)]
    for error in errors:
        if not isinstance(error, DescribeFailed):
            raise error
    clusters = [answer for answer in answers if isinstance(answer, ClusterDescription)]
    if not clusters:
        raise max(errors, key=lambda error: isinstance(error, RaftError) and error.retryable)
    ids = {cluster.cluster_id for cluster in clusters}
    if len(ids) > 1 or config.cluster_id not in (0, *ids):
        raise ConfigError([f"not all of {', '.join(seeds)} belong to the cluster that is to be joined"])
    place = place_of(config.peer_urls, clusters)
    if config.node_id not in (0, place.node_id):
        raise ConfigError([f"this member was added as {place.node_id:#x}, not as node_id {config.node_id}"])
    return place


def place_of(urls: Sequence[str], clusters: Sequence[ClusterDescription]) -> Place:
    """Find the place for a member with these URLs in descriptions of one cluster, of which some may be stale.
    Raises NotYet with the reason if there is none."""
    removed = {node_id for cluster in clusters for node_id in cluster.removed}
    used = started_ids(clusters) | {member.node_id for member in clusters[0].initial}
    reason = f"the cluster has no member at {urls[0]}. Call Node.admit at one of its members"
    for cluster in clusters:
        for member in cluster.members:
            if overlap(member.peer_urls, urls) and member.node_id not in removed:
                if member.node_id not in used:
                    return Place(cluster, member.node_id)
                reason = (
                    f"{urls[0]} belongs to a member with another data directory. If that is lost, call "
                    f"remove_member({member.node_id:#x}) and then admit at one of the other members"
                )
    raise NotYet(reason)


def started_ids(clusters: Iterable[ClusterDescription]) -> set[NodeId]:
    """Return the ids that belong to a data directory, according to any of these descriptions."""
    return {member.node_id for cluster in clusters for member in cluster.members if member.incarnation}


async def catch_up(node: Node, *, is_learner: bool, due_s: float) -> None:
    """Wait until a new member is up to date, and have it promoted unless `is_learner`."""

    async def attempt(timeout_s: float) -> None:
        await node.read_barrier(timeout_s=timeout_s)
        if node.node_id not in node.members:
            raise NotYet("its addition is not committed yet")
        if not is_learner and node.members[node.node_id].is_learner:
            await node.promote_member(node.node_id, timeout_s=timeout_s)

    await _retry(attempt, due_s, "this member has not finished joining")


def overlap(urls: Iterable[str], others: Iterable[str]) -> bool:
    return not set(map(stored_address_of, urls)).isdisjoint(map(stored_address_of, others))


async def _retry(attempt: Callable[[float], Awaitable[T]], due_s: float, failure: str) -> T:
    """Call the idempotent `attempt` with a timeout until it succeeds. Raises JoinTimeout with the last
    reason, and any permanent error at once."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            # Even the last attempt gets enough time to tell the real reason.
            return await attempt(min(max(due_s - loop.time(), 1.0), ATTEMPT_S_MAX))
        except RaftError as error:
            is_race = isinstance(error, ChangeRefused) and error.refusal in _RACES
            is_transient = error.retryable or is_race or isinstance(error, OutcomeUnknown)
            if not is_transient or isinstance(error, Stopping):
                raise
            if loop.time() >= due_s:
                raise JoinTimeout(f"{failure} in time: {error}") from error
        await asyncio.sleep(RETRY_INTERVAL_S)
