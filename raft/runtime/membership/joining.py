"""Adds a member with one call on each side: `Node.admit` in the cluster, and `Node.join` at the new member.

    unknown --admit--> learner --join--> has a data directory --catches up--> asks for promotion --> voter

The new member is identified by its peer URLs. All progress is in the cluster's configuration and in the new
data directory. So the calls may come in either order, and after a crash or a timeout the same call resumes.

The new member requests its own promotion, since only it knows when its state machine is up to date. It never
reuses the id of a member that has run, because it would not know that member's votes (known bug 47).

Seeds are the addresses passed to `join`. An existing data directory may belong to a different cluster than
the seeds; see `check_cluster`.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raft.core.errors import (
    ChangeRefusal,
    ChangeRefused,
    ConfigError,
    JoinTimeout,
    OutcomeUnknown,
    RaftError,
    StateDisputed,
    Stopping,
)
from raft.core.types import NO_NODE, NodeId
from raft.runtime.config import NodeConfig
from raft.runtime.membership.members import Members
from raft.storage.directory import DataDirectory, InitialMember
from raft.storage.errors import WrongIdentity
from raft.transport.address import address_of, stored_address_of
from raft.transport.describe import describe_cluster
from raft.transport.interface import ClusterDescription, DescribeFailed

if TYPE_CHECKING:
    from raft.runtime.node import Node

logger = logging.getLogger(__name__)


type Answers = Mapping[str, ClusterDescription | DescribeFailed]
"""Each seed's response, in seed order."""

RETRY_INTERVAL_S: Final = 0.1
ATTEMPT_S_MAX: Final = 5.0
"""The timeout of one attempt. A request that was lost with its leader is repeated after this time."""

SEED_TIMEOUT_S: Final = 2.0
"""The longest time for which an unresponsive seed can delay a restart."""

ID_BYTES: Final = 6
"""The size of a generated id, small enough for JSON parsers that use floating point."""

_RACE_REFUSALS: Final = frozenset({ChangeRefusal.ALREADY_MEMBER, ChangeRefusal.NOTHING_TO_DO})
"""Refusals that mean that an earlier attempt has succeeded."""


class NotYet(RaftError):
    """A retryable refusal: the other side of the join is not ready yet."""

    retryable = True


class Place(NamedTuple):
    """The cluster and id assigned to a member that has been added but has never run."""

    cluster: ClusterDescription
    node_id: NodeId


def to_urls(addresses: str | Iterable[str]) -> tuple[str, ...]:
    """Return one or more addresses, each host:port or a URL, as URLs."""
    listed = [addresses] if isinstance(addresses, str) else addresses
    return tuple(address if "://" in address else f"http://{address}" for address in listed)


async def membership_barrier(node: Node, timeout_s: float) -> None:
    """Wait until `node.members` is current, even if its state must not be read."""
    with suppress(StateDisputed):
        await node.read_barrier(timeout_s=timeout_s)


async def admit(node: Node, urls: Sequence[str], *, is_learner: bool, due_s: float) -> NodeId:
    """Add a learner with these URLs, and wait until it has joined. Implements `Node.admit`."""

    async def attempt(timeout_s: float) -> NodeId:
        await membership_barrier(node, timeout_s)
        member = next((member for member in node.members.values() if overlap(member.peer_urls, urls)), None)
        if member is None:
            # Concurrent calls derive the same id, so they cannot add one address twice.
            seed = json.dumps([node.cluster_id, sorted(map(address_of, urls)), node.removed_members])
            node_id = int.from_bytes(hashlib.sha256(seed.encode()).digest()[:ID_BYTES]) or 1
            while node_id in node.members:  # the id belongs to a member that has since changed its address
                node_id += 1
            await _add_learner(node, node_id, urls, timeout_s)
        elif not member.is_learner or (is_learner and member.incarnation):
            if member.node_id == node.node_id or member.node_id in node.status().connected:
                return member.node_id
            raise NotYet(
                "it is listed as a member, but does not answer. Start it. If it has lost its data directory, "
                f"call remove_member({member.node_id:#x}), and then admit again"
            )
        else:
            node_id = member.node_id
        reason = "it is a learner that has not finished Node.join"
        if problem := node.status().state_problem:
            reason += f". It needs a snapshot, which this member cannot send: {problem}"
        raise NotYet(f"{reason}. To give up, call remove_member({node_id:#x})")

    return await _retry(attempt, due_s, f"the member at {urls[0]} has not joined")


async def _add_learner(node: Node, node_id: NodeId, urls: Sequence[str], timeout_s: float) -> None:
    try:
        await node.add_member(node_id, urls, is_learner=True, timeout_s=timeout_s)
    except ChangeRefused as error:
        if error.refusal is not ChangeRefusal.TOO_MANY_LEARNERS:
            raise
        # Waiting helps if a learner is about to be promoted.
        learners = ", ".join(f"{member.node_id:#x}" for member in node.members.values() if member.is_learner)
        raise NotYet(
            f"it was not added, because a new member starts as a learner, and the cluster has reached the "
            f"leader's `learners_max` limit ({learners}). Raise `learners_max` in the NodeConfig of every "
            f"voter, or promote or remove a learner"
        ) from error


async def create_directory(config: NodeConfig, seeds: Sequence[str], due_s: float) -> None:
    """Wait until the cluster at the addresses `seeds` has admitted this member, and store its identity."""
    if not config.peer_urls or not seeds:
        raise ConfigError(["a new member needs its own peer_urls and the address of a running member"])
    if config.members:
        raise ConfigError(["a new member gets the member list from the cluster: do not set `members`"])
    cluster, node_id = await _retry(
        partial(_find_own_member, config, seeds), due_s, "this member has not joined", logging.WARNING
    )
    initial = {member.node_id: InitialMember("", member.peer_urls) for member in cluster.initial}
    DataDirectory.open(
        config.data_dir, cluster_id=cluster.cluster_id, node_id=node_id, members=initial, is_joining=True
    ).close()


async def _find_own_member(config: NodeConfig, seeds: Sequence[str], timeout_s: float) -> Place:
    answers = (await ask_seeds(config, seeds, timeout_s)).values()
    clusters = [answer for answer in answers if isinstance(answer, ClusterDescription)]
    if not clusters:
        errors = [answer for answer in answers if isinstance(answer, DescribeFailed)]
        raise max(errors, key=lambda error: error.retryable)
    ids = {cluster.cluster_id for cluster in clusters}
    if len(ids) > 1 or config.cluster_id not in (0, *ids):
        raise ConfigError([f"not all of {', '.join(seeds)} belong to the cluster being joined"])
    added = find_unstarted_member(config.peer_urls, clusters)
    if config.node_id not in (0, added.node_id):
        raise ConfigError([f"this member was added as {added.node_id:#x}, not as node_id {config.node_id}"])
    return added


async def ask_seeds(config: NodeConfig, seeds: Sequence[str], timeout_s: float) -> Answers:
    """Ask all seeds concurrently to describe their cluster."""

    async def ask(seed: str) -> ClusterDescription | DescribeFailed:
        try:
            return await describe_cluster(seed, timeout_s=timeout_s, options=config.transport)
        except DescribeFailed as error:
            return error

    return dict(zip(seeds, await asyncio.gather(*map(ask, seeds)), strict=True))


async def check_cluster(
    config: NodeConfig, directory: DataDirectory, members: Members, answers: Answers
) -> None:
    """Raise WrongIdentity if a newly started member belongs to a different cluster than its seeds. `answers`
    are the seeds' responses from before startup. The first matching case decides:

    1. Accept if a seed belongs to this cluster, or does not respond but has the address of a known peer. This
       keeps a single reused address from preventing the whole cluster from restarting.
    2. Refuse if a seed belongs to another cluster.
    3. Refuse if this member has always been alone in its cluster, and is not itself one of the seeds.
    4. Otherwise accept: the seeds may have been removed since, or be known here under other host names.
    """
    peers = {address for peer in members.peers(NO_NODE)[0] for address in peer.addresses}
    other_clusters = {
        seed: answer
        for seed, answer in answers.items()
        if isinstance(answer, ClusterDescription) and not _is_same_cluster(answer, directory)
    }
    others = answers.keys() - other_clusters.keys()
    if any(seed in peers or isinstance(answers[seed], ClusterDescription) for seed in others):
        for seed in other_clusters:
            logger.warning("%s belongs to another cluster: do not pass this address to Node.join", seed)
        return
    is_alone = members.effective.keys() == {config.node_id} and not members.view.effective.removed
    if other_clusters:
        seed, cluster = next(iter(other_clusters.items()))
        has_same_id = cluster.cluster_id == config.cluster_id
        other = "another one with the same id" if has_same_id else f"cluster {cluster.cluster_id:x}"
        raise _wrong_cluster_error(directory, is_alone, f"{seed} belongs to {other}")
    if is_alone and answers and not await _seeds_include_self(list(answers), config, directory):
        raise _wrong_cluster_error(directory, is_alone, f"Node.join was given {', '.join(answers)}")


def _is_same_cluster(cluster: ClusterDescription, directory: DataDirectory) -> bool:
    """Whether `directory` belongs to `cluster`. Equal cluster ids are not proof: a program may use one id for
    all its clusters, and a cluster bootstrapped again at the same addresses derives the same id."""
    own = directory.identity
    founders = {member.node_id for member in cluster.initial}
    if cluster.cluster_id != own.cluster_id or founders != directory.members.keys():
        return False
    # The seed may be an initial member that has lost its disk, so its incarnation proves nothing.
    if cluster.is_founding:
        return True
    known = {**directory.incarnations, own.node_id: own.incarnation}
    started = [member for member in cluster.members if member.incarnation and member.node_id in known]
    return all(member.incarnation == known[member.node_id] for member in started)


async def _seeds_include_self(seeds: Sequence[str], config: NodeConfig, directory: DataDirectory) -> bool:
    """Whether one of `seeds` leads to this running member, which is the only one of its cluster."""
    if overlap(to_urls(seeds), config.own_peer_urls):
        return True
    answers = (await ask_seeds(config, seeds, SEED_TIMEOUT_S)).values()
    return any(
        isinstance(answer, ClusterDescription) and _is_same_cluster(answer, directory) for answer in answers
    )


def _wrong_cluster_error(directory: DataDirectory, is_alone: bool, conflict: str) -> WrongIdentity:
    own = directory.identity
    origin = ", which it founded and which has never had another member" if is_alone else ""
    return WrongIdentity(
        f"this member has not joined: {directory.path} holds member {own.node_id:x} of cluster "
        f"{own.cluster_id:x}{origin}, but {conflict}. The directory or the addresses are wrong, so retrying "
        f"will not help. What to do: to run the directory's cluster, call Node.start, or pass that cluster's "
        f"addresses to Node.join. To join the other cluster, use an empty data directory, and keep this "
        f"one: it may hold acknowledged writes that exist nowhere else"
    )


def find_unstarted_member(urls: Sequence[str], clusters: Sequence[ClusterDescription]) -> Place:
    """Find the added but never started member with these URLs, in possibly stale descriptions of one cluster.
    Raises NotYet with the reason if there is none."""
    removed = {node_id for cluster in clusters for node_id in cluster.removed}
    used = started_ids(clusters) | {member.node_id for member in clusters[0].initial}
    reason = f"the cluster has no member at {urls[0]}. Call Node.admit on one of its members"
    for cluster in clusters:
        for member in cluster.members:
            if overlap(member.peer_urls, urls) and member.node_id not in removed:
                if member.node_id not in used:
                    return Place(cluster, member.node_id)
                reason = (
                    f"{urls[0]} belongs to a member with another data directory. If that is lost, call "
                    f"remove_member({member.node_id:#x}) and then admit on one of the other members"
                )
    raise NotYet(reason)


def started_ids(clusters: Iterable[ClusterDescription]) -> set[NodeId]:
    """Return the ids that belong to a data directory, according to any of these descriptions."""
    return {member.node_id for cluster in clusters for member in cluster.members if member.incarnation}


async def catch_up(node: Node, *, is_learner: bool, due_s: float) -> None:
    """Wait until a new member is up to date, and have it promoted unless `is_learner`."""

    async def attempt(timeout_s: float) -> None:
        await membership_barrier(node, timeout_s)
        if node.node_id not in node.members:
            raise NotYet("its addition is not committed yet")
        if not is_learner and node.members[node.node_id].is_learner:
            await node.promote_member(node.node_id, timeout_s=timeout_s)

    await _retry(attempt, due_s, "this member has not finished joining")


def overlap(urls: Iterable[str], others: Iterable[str]) -> bool:
    return not set(map(stored_address_of, urls)).isdisjoint(map(stored_address_of, others))


async def _retry[T](
    attempt: Callable[[float], Awaitable[T]], due_s: float, failure: str, log_level: int = logging.INFO
) -> T:
    """Call the idempotent `attempt` with a timeout until it succeeds, and log each new reason to wait. Raises
    JoinTimeout with the last reason, and any permanent error immediately."""
    loop, logged = asyncio.get_running_loop(), ""
    while True:
        try:
            # Give even the last attempt enough time to report the real reason.
            return await attempt(min(max(due_s - loop.time(), 1.0), ATTEMPT_S_MAX))
        except RaftError as error:
            is_race = isinstance(error, ChangeRefused) and error.refusal in _RACE_REFUSALS
            is_transient = error.retryable or is_race or isinstance(error, OutcomeUnknown)
            if not is_transient or isinstance(error, Stopping):
                raise
            if loop.time() >= due_s:
                raise JoinTimeout(f"{failure} in time: {error}") from error
            if str(error) != logged:
                logged = str(error)
                logger.log(log_level, "%s yet: %s", failure, logged)
        await asyncio.sleep(RETRY_INTERVAL_S)
