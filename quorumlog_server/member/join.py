"""Obtains an identity for a member whose data directory is empty, by querying its peers.

Their responses decide whether it forms a new cluster or joins one (raft/runtime/membership/join_rules.py).

A member that joins a running cluster stores what its peers send:

    restored.json    only if the cluster was restored from a backup. Its log then lacks part of the state,
                     so this member must wait for a snapshot. It is written first, so a crash cannot skip it
    identity.json    the cluster's id, this member's id, and the configuration at index 0, which is in no log

If the member crashes before writing identity.json, it queries again. After that, its identity is fixed.

A member may be empty only because its volume is not mounted yet. It therefore rechecks the directory after
each round of queries, before acting on the responses.
"""

import asyncio
import logging
import math
import shlex
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final

from kvstore.server import shown_with_tls
from kvstore.store import Store
from quorumlog_server.files import founding, set_aside
from quorumlog_server.files.restored_note import forget_base, read_base, write_base
from quorumlog_server.files.volume import Volume
from quorumlog_server.ids import cluster_id
from quorumlog_server.member.certificates import transport_options
from quorumlog_server.migrations import has_member, mark
from quorumlog_server.service_manager import notify
from quorumlog_server.settings.flags import ServeConfig
from raft import (
    NO_NODE,
    ConfigError,
    DataDirectory,
    IdentityRefused,
    InitialMember,
    NodeId,
    StorageError,
    bootstrap,
)
from raft.internal import address_of

logger = logging.getLogger("quorumlog.serve")

REJECTION_GRACE_S: Final = 5.0
"""How long to retry after a rejection, since a lagging peer may not know yet that this member was added."""

_NO_MAJORITY: Final = (
    ". An existing cluster needs a majority to admit members. If it has permanently lost its majority, "
    "see `quorumlog manual backup`"
)

_NEEDS_RESTORE: Final = (
    ". The cluster needs a restore: see `quorumlog manual backup`. To form a new, empty cluster instead, "
    "start each member once with --initial-cluster-state new, or run its `install.sh --new-cluster`"
)

RETRY_INTERVAL_S: Final = 0.5
LOG_INTERVAL_S: Final = 10.0
"""The same reason for waiting is logged again after this time."""


class Waiting:
    """Paces a member's attempts to join, until `ended` is set. Reports why it is waiting to `on_wait`."""

    def __init__(self, ended: asyncio.Event, on_wait: Callable[[str], None]) -> None:
        self.ended = ended
        self._on_wait = on_wait
        self._logged = ""
        self._logged_s = 0.0

    async def pause(self, reason: str, level: int = logging.INFO) -> None:
        """Report `reason`, unless it is empty, and sleep until the next attempt."""
        now_s = asyncio.get_running_loop().time()
        if reason and (reason != self._logged or now_s >= self._logged_s + LOG_INTERVAL_S):
            self._logged, self._logged_s = reason, now_s
            self._on_wait(reason)
            logger.log(level, "%s", reason)
            notify(f"STATUS={' '.join(reason.split())}")  # a line break from a peer would begin another field
        with suppress(TimeoutError):
            await asyncio.wait_for(self.ended.wait(), RETRY_INTERVAL_S)


class StoreJoinPolicy:
    """Decides which members may join (`raft.bootstrap.JoinPolicy`). A member receives all data, so joining
    must be no easier than reading the data as a client."""

    def __init__(self, config: ServeConfig, store: Store) -> None:
        self._config = config
        self._store = store

    def refusal(self) -> str | None:
        config = self._config
        if not config.auto_join:
            return "the leader runs without --auto-join: use `member add` or `member replace`"
        checks_clients = self._store.auth.is_enabled or (config.client_tls and config.client_tls.authorities)
        if checks_clients and config.peer_tls is None:
            return (
                "the cluster authenticates its clients, so --auto-join needs TLS between members. Without "
                "that, use `member add` or `member replace`"
            )
        return None

    def names(self) -> Mapping[NodeId, str]:
        return {node_id: member.name for node_id, member in self._store.published_members().items()}


async def is_obsolete(config: ServeConfig, blank: DataDirectory) -> bool:
    """Return whether the peers reject the identity stored in a directory that has no votes or entries."""
    discovery = bootstrap.Discovery(
        empty_member(config), bootstrap.EmptyMemberTransport(transport_options(config))
    )
    return await discovery.is_obsolete(blank.identity)


async def create_directory(config: ServeConfig, waiting: Waiting) -> DataDirectory | None:
    """Form or join a cluster, and return the new data directory. Return None if the wait is ended first or
    another directory appears in its place.

    Raises ConfigError, IdentityRefused, ListenError and StorageError.
    """
    if config.is_joining and not config.auto_join and set(config.members) == {config.node_id}:
        raise ConfigError(
            ["--initial-cluster-state existing: --initial-cluster must name the other members too"]
        )
    member, transport = empty_member(config), bootstrap.EmptyMemberTransport(transport_options(config))
    discovery = bootstrap.Discovery(member, transport)
    volume = Volume(config.data_dir)
    async with AsyncExitStack() as stack:
        if config.auto_join:
            listening = transport.listening(
                [address_of(url) for url in config.listen_peer_urls],
                [address_of(url) for url in config.advertise_peer_urls],
                cluster_id=member.cluster_id,
                node_id=member.node_id if member.may_found else NO_NODE,
                on_dialled=discovery.learn,
            )
            await stack.enter_async_context(listening)
        outcome = await _discover(config, discovery, volume, waiting)
    if outcome is None or _was_directory_replaced(config, volume):
        return None
    if not has_member(config.data_dir):
        mark(config.data_dir)
    if isinstance(outcome, bootstrap.Place):
        return adopt_identity(config, outcome, discovery.incarnation)
    logger.info(
        "no data in %s: this member is forming a new, empty cluster with the others. If they have lost data, "
        "stop them all, and restore a backup (`quorumlog manual backup`)",
        config.data_dir,
    )
    _remove_stale_restore_note(config.data_dir)
    return open_as_founder(config)


def open_as_founder(config: ServeConfig) -> DataDirectory:
    """Open the directory under the ids derived from the settings. Raises StorageError."""
    return DataDirectory.open(
        config.data_dir,
        cluster_id=cluster_id(config.members, read_base(config.data_dir)),
        node_id=config.node_id,
        members=config.members,
    )


def _remove_stale_restore_note(data_dir: str) -> None:
    """Remove a restored.json left by an earlier join attempt. If the state directory is not empty, the file
    was left by an interrupted restore instead, and is kept."""
    with suppress(FileNotFoundError):
        if any(Path(data_dir, "state").iterdir()):
            return
    forget_base(data_dir)


def _was_directory_replaced(config: ServeConfig, volume: Volume) -> bool:
    """Return whether the data directory is no longer the empty one that this member started with."""
    return volume.has_changed() or DataDirectory.is_used(config.data_dir)


def empty_member(config: ServeConfig) -> bootstrap.EmptyMember:
    """Describe this member. One with quarantined data already has a cluster, and forms none by itself."""
    is_new = not config.is_joining and not set_aside.directories(config.data_dir)
    is_new |= founding.is_permitted(config.data_dir)
    return bootstrap.EmptyMember(
        name=config.name,
        peer_urls=tuple(sorted(config.advertise_peer_urls)),
        listed=config.members,
        cluster_id=config.cluster_id,
        node_id=config.node_id,
        may_found=config.node_id != NO_NODE and is_new,
        auto_join=config.auto_join,
        labels=config.labels,
        cluster_token=config.chosen_token,
    )


async def _discover(
    config: ServeConfig, discovery: bootstrap.Discovery, volume: Volume, waiting: Waiting
) -> bootstrap.Place | bootstrap.Decision | None:
    """Query the peers until this member is admitted or may form the cluster."""
    now_s = asyncio.get_running_loop().time
    deadline_s = math.inf
    while not waiting.ended.is_set():
        outcome = await discovery.step()
        if _was_directory_replaced(config, volume):
            return None
        if isinstance(outcome, bootstrap.Place) or outcome.step is bootstrap.Step.FOUND:
            return outcome
        if error := _refusal(config, outcome):
            deadline_s = min(deadline_s, now_s() + REJECTION_GRACE_S)
            if not config.is_joining or now_s() > deadline_s:
                raise error
        advice = _NO_MAJORITY if config.auto_join and outcome.step is bootstrap.Step.WAIT else ""
        level = logging.INFO
        if outcome.are_all_empty:
            advice, level = _NEEDS_RESTORE, logging.WARNING
        await waiting.pause(
            outcome.reason and f"cannot join the cluster yet, retrying: {outcome.reason}{advice}", level
        )
    return None


def _refusal(config: ServeConfig, decision: bootstrap.Decision) -> ConfigError | IdentityRefused | None:
    """Return the error that aborts startup, or None to keep waiting."""
    name, urls = shlex.quote(config.name), config.advertise_peer_urls
    flag = f"--peer-urls {','.join(map(shown_with_tls, urls) if config.peer_tls else urls)}"
    add = f"add it first (quorumlog member add {name} {flag}), or set --auto-join on all members"
    if decision.step is bootstrap.Step.REFUSE_USED_ID:
        text = (
            f"the cluster refuses this member: {decision.reason} than {config.data_dir}. Its votes and "
            "acknowledged writes are in that directory, so start it there. If that directory is lost, "
            f"replace the member with `quorumlog member replace {name} {name} {flag}`, and start it with the "
            "same settings. If the others have no majority, see `quorumlog manual backup`"
        )
        return ConfigError([text]) if config.is_joining else IdentityRefused(text)
    if config.node_id == NO_NODE and not config.auto_join and not config.is_joining:
        problem = f"--initial-cluster has no member called {name} (the value of --name)"
        return ConfigError(
            [f"{problem}. To join a running cluster, {add}. It cannot join now: {decision.reason}"]
        )
    if decision.step is bootstrap.Step.REFUSE_NOT_ADDED:
        return ConfigError([f"{decision.reason}: {add}"])
    return None


def adopt_identity(config: ServeConfig, place: bootstrap.Place, incarnation: int) -> DataDirectory:
    """Store the identity assigned by the cluster, and return the open directory."""
    cluster, node_id = place
    if cluster.application:
        try:
            write_base(config.data_dir, cluster.application)
        except ValueError as error:
            raise StorageError(
                f"cluster {cluster.cluster_id:x} was restored in a format that this version "
                f"does not recognize ({error}): run the same version as its members"
            ) from error
    else:
        forget_base(config.data_dir)
    names = {frozenset(member.peer_urls): member.name for member in config.members.values()}
    initial = {
        m.node_id: InitialMember(names.get(frozenset(m.peer_urls), f"{m.node_id:x}"), m.peer_urls)
        for m in cluster.initial
    }
    directory = DataDirectory.open(
        config.data_dir,
        cluster_id=cluster.cluster_id,
        node_id=node_id,
        members=initial,
        is_joining=node_id not in initial,
        make_incarnation=lambda: incarnation,
    )
    is_learner = any(m.is_learner for m in cluster.members if m.node_id == node_id)
    role = "learner" if is_learner else "voter"
    logger.info("joining cluster %x as member %x (%s)", cluster.cluster_id, node_id, role)
    return directory
