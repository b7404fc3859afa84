"""With --auto-join, replaces a member whose data directory is unusable, and quarantines it (ADR 0047).

A directory is unusable if it is damaged, if its member was replaced while the volume was missing, or if the
leader has evicted its member. The replacement takes these steps:

1. The directory is locked and left unchanged while raft/runtime/membership/rejoining.py queries the peers.
2. The leader commits a new member in place of the old one.
3. The old files are moved into a subdirectory (files/set_aside.py).
4. The new identity is written to the directory (join.py), and the member starts as usual.
5. After an eviction, the old files are deleted once the new member has caught up, unless they are damaged.

If the process crashes before step 4, the next start queries the peers again and replaces whichever member
then holds this position. After a later crash, it continues where it left off.
"""

import asyncio
import logging
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from quorumlog_server.files import second_cluster, set_aside
from quorumlog_server.files.disk_reserve import free_bytes
from quorumlog_server.files.restored_note import DamagedNote
from quorumlog_server.files.volume import Volume
from quorumlog_server.member.certificates import transport_options
from quorumlog_server.member.join import RETRY_INTERVAL_S, Waiting, adopt_identity, empty_member
from quorumlog_server.settings.flags import ServeConfig
from raft import NO_NODE, MemberRemoved, Node, NodeId, RaftError, bootstrap, inspect_directory
from raft.internal import address_of, logged_members

logger = logging.getLogger("quorumlog.serve")

type _Labels = tuple[tuple[str, str], ...]

SET_ASIDE_MAX: Final = 3
"""With this many quarantined directories, a member waits for an operator. Otherwise a disk that keeps
damaging files would fill up, and the cluster would send it snapshots forever. Directories that are merely
outdated do not count."""


def may_rejoin(config: ServeConfig, error: BaseException | None) -> bool:
    """Return whether a new data directory may fix the error that stopped a member."""
    return config.auto_join and isinstance(error, (*bootstrap.DAMAGE_ERRORS, DamagedNote, MemberRemoved))


async def rejoin(config: ServeConfig, error: Exception, waiting: Waiting) -> None:
    """Replace the data directory's member. Return early on shutdown, or if another directory is mounted.

    Raises `error` if an operator must resolve it. Raises ListenError, StorageError and OSError.
    """
    data_dir = config.data_dir
    volumes = [Volume(os.path.join(data_dir, name)) for name in ("", "log", "state")]
    with bootstrap.locked(data_dir):
        owner = await asyncio.to_thread(_owner_to_replace, data_dir, error)
        if owner is None:
            raise error
        needed_bytes = (
            await asyncio.to_thread(_size_bytes, Path(data_dir, "state")) + config.disk_reserve_bytes
        )
        transport = bootstrap.EmptyMemberTransport(transport_options(config))
        urls, labels = await asyncio.to_thread(_logged_urls_and_labels, data_dir)
        rejoining = bootstrap.Rejoining(
            replace(empty_member(config), labels=config.labels or labels or None),
            transport,
            owner,
            is_removed=isinstance(error, MemberRemoved),
            obstacle=partial(_disk_problem, data_dir, needed_bytes),
            logged_urls=urls,
        )
        async with transport.listening(
            [address_of(url) for url in config.listen_peer_urls],
            [address_of(url) for url in config.advertise_peer_urls],
            cluster_id=owner.identity.cluster_id,
            node_id=NO_NODE,  # so that no initial member counts it as an empty peer
            on_dialled=rejoining.learn,
            text=set_aside.WAITS_TO_REJOIN,
        ):
            place = await _wait_for_admission(rejoining, error, volumes, waiting)
        if place is None:
            return
        is_outdated = rejoining.was_evicted and isinstance(error, MemberRemoved) and not owner.is_damaged
        kept = set_aside.move(data_dir, place.node_id if is_outdated else None)
    logger.warning(
        "member %x was replaced, and its data is set aside in %s, because %s. The cluster has all "
        "acknowledged writes. %s",
        owner.identity.node_id,
        kept,
        _cause(error),
        "That directory will be deleted once this member has caught up"
        if is_outdated
        else "What to do: check this disk, and delete that directory",
    )
    adopt_identity(config, place, rejoining.incarnation).close()


async def delete_outdated(node: Node) -> None:
    """Delete the directories of this machine's evicted members, once `node` has caught up past them."""
    outdated = set_aside.outdated(node.config.data_dir)
    if outdated:
        await _catch_up(node)
    for successor, path in outdated.items():
        if successor in (node.node_id, *node.removed_members):  # skip data from another cluster
            try:
                await asyncio.to_thread(shutil.rmtree, path)
            except OSError as error:
                logger.warning("cannot delete the outdated data in %s: %s", path, error)
            else:
                logger.info("this member has caught up and deleted the outdated data in %s", path)


async def _catch_up(node: Node) -> None:
    """Wait until `node` has applied all committed entries and is a voter."""
    while True:
        with suppress(RaftError):
            await node.read_barrier()
            if not node.is_learner:
                return
        await asyncio.sleep(RETRY_INTERVAL_S)


def _logged_urls_and_labels(data_dir: str) -> tuple[dict[NodeId, tuple[str, ...]], _Labels]:
    """Return all members' peer URLs and this one's labels, as recorded in the directory. Blocks."""
    inspection = inspect_directory(data_dir)
    members = logged_members(inspection) if inspection.directory is not None else {}
    if owner := bootstrap.logged_owner(inspection):
        members[owner.node_id], labels = owner, owner.labels
    else:  # this member never caught up, so look in the directory of its predecessor
        labels = next(filter(None, map(_logged_labels, set_aside.outdated(data_dir).values())), ())
    return {node_id: member.peer_urls for node_id, member in members.items()}, labels


def _logged_labels(data_dir: str) -> _Labels:
    owner = bootstrap.logged_owner(inspect_directory(data_dir))
    return owner.labels if owner else ()


def _owner_to_replace(data_dir: str, error: Exception) -> bootstrap.Owner | None:
    """Return the member that owns the directory, or None if the directory must not be quarantined."""
    if not set_aside.can_move(data_dir) or Path(data_dir, second_cluster.NAME).exists():
        return None
    if (log := Path(data_dir, "log")).is_dir() and not any(log.iterdir()):
        return None  # a mount point whose volume is not mounted yet
    owner = bootstrap.find_owner(data_dir)
    # If rereading the directory finds no damage, the error did not come from the disk, so keep the data.
    if owner is not None and isinstance(error, bootstrap.DAMAGE_ERRORS) and not owner.is_damaged:
        return None
    return owner


async def _wait_for_admission(
    rejoining: bootstrap.Rejoining, error: Exception, volumes: Sequence[Volume], waiting: Waiting
) -> bootstrap.Place | None:
    while not waiting.ended.is_set():
        outcome = await rejoining.step()
        if any(volume.has_changed() for volume in volumes):
            return None
        if isinstance(outcome, bootstrap.Place):
            return outcome
        if outcome.step is bootstrap.Step.REFUSE_NOT_ADDED:
            raise error
        await waiting.pause(
            f"cannot use its data directory, because {_cause(error)}. It leaves the directory unchanged and "
            f"waits to rejoin: {outcome.reason}",
            logging.WARNING,
        )
    return None


def _cause(error: Exception) -> str:
    """Describe the error without its advice, which is for members that do not rejoin."""
    if isinstance(error, MemberRemoved):
        return "the cluster has since replaced that member"
    return str(error).partition(". What to do: ")[0]


def _disk_problem(data_dir: str, needed_bytes: int) -> str | None:
    """Return why the disk cannot take a new member now; None if it can. This avoids a futile replacement."""
    kept = sorted({*set_aside.directories(data_dir)} - {*set_aside.outdated(data_dir).values()})
    if len(kept) >= SET_ASIDE_MAX:
        return (
            f"it has rejoined {len(kept)} times, so its disk may be failing. What to do: replace the disk or "
            f"delete one of {', '.join(kept)}"
        )
    try:
        if free_bytes(data_dir) < needed_bytes:
            return f"a second copy of the data needs {needed_bytes >> 20} MiB of free space in {data_dir}"
        set_aside.check_writable(data_dir)
    except OSError as failure:
        return f"{data_dir} cannot be written: {failure.strerror or failure}"
    return None


def _size_bytes(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):  # an estimate will do
                total += os.lstat(os.path.join(parent, name)).st_size
    return total
