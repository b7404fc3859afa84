"""A member that runs out of space stops serving, and restarts automatically (ADR 0043).

This is called *stepping aside*. The member shuts down as it would on a signal, so it hands over leadership,
and its peers and the ack policy treat it as down. The process keeps running but writes nothing. It answers
only health probes, and peers that check for a duplicate of the member. Once a second it polls the other
voters to decide whether to restart:

* If they have had no leader for a long time, it restarts, since they may need its vote.
* If its disk has space again, it restarts.
* If their state would fit on its disk only in place of its own, it discards its state and restarts to fetch
  a snapshot.
* Otherwise it keeps waiting.

The third case recovers a member that missed deletes and compactions. It keeps its log and its vote, and
discards its state only if a majority of the voters has applied every entry in its log.

None of this is persisted. After a crash the member starts as usual, with its state or an empty one, and stops
serving again if necessary.
"""

import asyncio
import errno
import logging
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from enum import Enum, auto
from glob import escape, glob
from typing import Final, NamedTuple

from kvstore.replica import ReadOnlyReplica
from kvstore.server import ApiContext, ApiSettings
from kvstore.server.requests.disk_admission import Shortage
from kvstore.storage.leveldb import directory_bytes, wipe
from kvstore.storage.slots import all_slots
from kvstore.store import Store
from quorumlog_server.backup.stopped_member import stopped_member
from quorumlog_server.files.disk_reserve import DiskReserve, free_bytes
from quorumlog_server.member.certificates import transport_options
from quorumlog_server.monitoring.unready import Cause
from quorumlog_server.settings.flags import ServeConfig
from raft import (
    ClusterDescription,
    DataDirectory,
    DescribeFailed,
    Inspection,
    MemberInfo,
    Node,
    bootstrap,
    describe_cluster,
    inspect_directory,
)
from raft.internal import address_of, logged_members

logger = logging.getLogger("quorumlog.serve")

POLL_INTERVAL_S: Final = 1.0
"""The interval between polls of the other voters, and the timeout of each call."""

LEADERLESS_ELECTIONS: Final = 3
"""The member restarts once the others have had no leader for this many election timeouts."""

SNAPSHOT_GROWTH_FACTOR: Final = 1.1
"""The safety factor for a snapshot's size, since the state grows while it is sent."""

REPORT_INTERVAL_S: Final = 2.0
"""How often a running member measures its state, so that a stopped peer can tell whether it would fit."""

SPACE_POLL_INTERVAL_S: Final = 1.0

_SHARED_MEMORY_DIR: Final = "/dev/shm"  # noqa: S108  # the directory created there is private


class SteppedAside(Exception):
    """Raised to make a member stop serving while its process keeps running."""

    def __init__(self, cause: Cause) -> None:
        super().__init__(f"this member steps aside: {cause.text}")
        self.cause = cause


class Step(Enum):
    """The next action of a member that has stopped serving."""

    WAIT = auto()
    RETURN = auto()
    REPLACE_STATE = auto()
    """Discard the state, then restart."""


class LocalState(NamedTuple):
    """The log and the disk usage of a member that has stopped serving."""

    node_id: int
    last_index: int
    state_bytes: int
    spare_bytes: int
    """The bytes that its disk can take before writes are rejected; negative if it is already too full."""


def next_step(cause: Cause, own: LocalState, responses: Sequence[ClusterDescription]) -> Step:
    """Decide whether to restart. `responses` come from the other voters that have a leader: at least one."""
    if any(own.node_id in peer.removed for peer in responses):
        return Step.RETURN  # the restart then reports the removal
    if cause is Cause.FULL_DISK and own.spare_bytes >= 0:
        return Step.RETURN
    up_to_date = [peer for peer in responses if peer.state_bytes and peer.applied_index >= own.last_index]
    if not up_to_date:
        return Step.WAIT
    # Use the smallest size, since the larger states only contain more garbage.
    needed_bytes = SNAPSHOT_GROWTH_FACTOR * min(peer.state_bytes for peer in up_to_date)
    if own.spare_bytes >= needed_bytes:
        return Step.RETURN
    voters = max(sum(not member.is_learner for member in peer.members) for peer in responses)
    if 2 * len(up_to_date) > voters and own.spare_bytes + own.state_bytes >= needed_bytes:
        return Step.REPLACE_STATE
    return Step.WAIT


class OtherVoters:
    """Polls the other voters on behalf of a member that has stopped serving."""

    def __init__(
        self, config: ServeConfig, cluster_id: int, own_id: int, members: Mapping[int, MemberInfo]
    ) -> None:
        self.urls = [
            info.peer_urls for node_id, info in members.items() if node_id != own_id and not info.is_learner
        ]
        self._cluster_id = cluster_id
        self._options = transport_options(config)

    async def poll(self) -> list[ClusterDescription]:
        """Query the voters, and return the responses of those that have a leader."""
        responses = await asyncio.gather(*map(self._describe, self.urls))
        return [peer for peer in responses if peer and peer.cluster_id == self._cluster_id and peer.leader]

    async def _describe(self, urls: Sequence[str]) -> ClusterDescription | None:
        for address in map(address_of, urls):
            with suppress(DescribeFailed):
                return await describe_cluster(address, timeout_s=POLL_INTERVAL_S, options=self._options)
        return None


async def wait_for_space(
    config: ServeConfig, reserve: DiskReserve, cause: Cause, ended: asyncio.Event
) -> Step:
    """Wait until this stopped member should restart or `ended` is set. Return REPLACE_STATE if its
    state was discarded. Raises StorageError, StateError, OSError."""
    now_s = asyncio.get_running_loop().time
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(closing(DataDirectory.open(config.data_dir)))
        identity = directory.identity
        holding = bootstrap.holding_address(
            [address_of(url) for url in config.listen_peer_urls],
            transport_options(config),
            f"the member there has stepped aside, since {cause.text}",
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            incarnation=identity.incarnation,
        )
        await stack.enter_async_context(holding)
        inspection = await asyncio.to_thread(inspect_directory, directory.path, disk=directory.disk)
        voters = OtherVoters(config, identity.cluster_id, identity.node_id, logged_members(inspection))
        leader_seen_s, limit_s = now_s(), LEADERLESS_ELECTIONS * config.election_timeout_ms / 1000
        while True:
            with suppress(TimeoutError):  # wait first, so that a failing start does not spin
                await asyncio.wait_for(ended.wait(), POLL_INTERVAL_S)
            if ended.is_set() or not voters.urls:
                break
            responses = await voters.poll()
            if responses:
                leader_seen_s = now_s()
                local = await asyncio.to_thread(_measure, directory, inspection, reserve)
                step = next_step(cause, local, responses)
                if step is Step.RETURN and not reserve.has_space_for_start():
                    step = Step.WAIT
                if step is Step.REPLACE_STATE:
                    await asyncio.to_thread(_discard_state, directory)
                if step is not Step.WAIT:
                    logger.info("this member is restarting")
                    return step
            elif now_s() - leader_seen_s >= limit_s:
                logger.warning("the other members have no leader, and may need this one")
                break
    return Step.RETURN


def _measure(directory: DataDirectory, inspection: Inspection, reserve: DiskReserve) -> LocalState:
    with suppress(OSError):  # another program took the space
        reserve.replenish()  # recreate the ballast first, so that it does not count as spare space
    return LocalState(
        node_id=directory.identity.node_id,
        last_index=max((segment.last_index for segment in inspection.segments), default=0),
        state_bytes=sum(map(directory_bytes, all_slots(directory.state_path))),
        spare_bytes=reserve.spare_bytes(),
    )


def _discard_state(directory: DataDirectory) -> None:
    logger.warning(
        "discarding the state in %s: a majority has a newer one, and this disk has no room for both",
        directory.state_path,
    )
    wipe(directory.state_path)


async def report_state_size(node: Node, store: Store) -> None:
    """Advertise the state's size while any member is absent. A damaged state reports no size, so that no
    member discards an intact state in its favour. Runs until cancelled."""
    while True:
        size_bytes = 0
        is_intact = not (store.is_lost or store.damage.values or store.damage.table_corruption)
        if is_intact and node.members.keys() - node.status().connected - {node.node_id}:
            size_bytes = store.usage().in_use_bytes  # a snapshot has no garbage
        node.report_state_bytes(size_bytes)
        await asyncio.sleep(REPORT_INTERVAL_S)


def is_disk_full(error: Exception, data_dir: str, reserve: DiskReserve) -> bool:
    """Return whether `error` was caused by a full disk.
    Space may have been freed since, by the member itself or by the program that took it."""
    is_out_of_space = any(os.strerror(code) in str(error) for code in (errno.ENOSPC, errno.EDQUOT))
    return is_out_of_space and DataDirectory.is_used(data_dir) and reserve.was_short()


@contextmanager
def read_only_context(data_dir: str, settings: ApiSettings) -> Iterator[ApiContext]:
    """Load the stopped member in `data_dir`, and yield an API context that serves it. Blocks.

    Raises StorageError, StateError, OSError.

    Startup must write the start counter, election terms and votes, LevelDB's manifest, and the replayed
    state. The reserve covers that, unless it is used up and other programs have taken the remaining space. In
    that case the member leaves its directory untouched and builds its latest state elsewhere, reading the log
    and symlinking LevelDB's tables. LevelDB writes to memory (/dev/shm), or to the temporary directory if
    that has more space.

    The other members see it as down. As soon as there is space, it starts normally.
    """
    remove_stale_scratch(data_dir)
    with stopped_member(data_dir, _prefix(data_dir), _scratch_parent(data_dir), is_served=True) as stopped:
        member = stopped.member
        context = ApiContext(member.store, ReadOnlyReplica(stopped.found, member.replayed), settings)
        context.shortages = {context.replica.node_id: Shortage.NO_START}
        yield context


def remove_stale_scratch(data_dir: str) -> None:
    """Remove the temporary files left by a killed process."""
    for directory in _temporary_directories():
        for path in glob(os.path.join(escape(directory), f"{_prefix(data_dir)}*")):
            shutil.rmtree(path, ignore_errors=True)


def _prefix(data_dir: str) -> str:
    stats = os.stat(data_dir)
    return f"quorumlog-{stats.st_dev:x}-{stats.st_ino:x}-"


def _temporary_directories() -> list[str]:
    """Return the writable directories for temporary files. A container may have none."""
    directories = [_SHARED_MEMORY_DIR]
    with suppress(FileNotFoundError):
        directories.append(tempfile.gettempdir())
    return [
        directory for directory in directories if os.path.isdir(directory) and os.access(directory, os.W_OK)
    ]


def _scratch_parent(data_dir: str) -> str:
    device = os.stat(data_dir).st_dev
    others = [directory for directory in _temporary_directories() if os.stat(directory).st_dev != device]
    if not others:
        raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)}, in memory or on another disk", data_dir)
    return max(others, key=free_bytes)
