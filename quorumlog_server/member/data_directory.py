"""Opens a member's data directory, or creates it on the first start.

As in etcd, a previously used directory determines the membership regardless of --initial-cluster, since
members may have joined, left or moved. The exception is a *blank* directory, whose member has never voted or
stored an entry. It is discarded if the peers reject its identity, so a failed start cannot block a retry.
rejoin.py handles a directory that turns out to be unusable.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import ExitStack

from quorumlog_server.files import founding, second_cluster, set_aside
from quorumlog_server.files.interrupted import IDENTITY, interruption
from quorumlog_server.files.restored_note import read_base
from quorumlog_server.ids import NO_TOKEN, member_id
from quorumlog_server.member.join import Waiting, create_directory, is_obsolete, open_as_founder
from quorumlog_server.settings.addresses import format_member_urls
from quorumlog_server.settings.flags import ServeConfig
from raft import DataDirectory, StorageError, WrongIdentity, bootstrap

logger = logging.getLogger("quorumlog.serve")


async def open_directory(
    config: ServeConfig, ended: asyncio.Event, on_wait: Callable[[str], None] = lambda reason: None
) -> DataDirectory | None:
    """Return the open data directory, or None if `ended` is set first. `on_wait` is called with the reason
    that an empty member is waiting.

    Raises the errors of `create_directory`, SecondCluster, and WrongIdentity if the directory belongs to
    another member.
    """
    waiting = Waiting(ended, on_wait)
    while (directory := await _open_or_create(config, waiting)) is None and not ended.is_set():
        logger.info("another directory has appeared at %s, probably a late volume mount", config.data_dir)
    if directory is not None:
        founding.revoke(config.data_dir)
    return directory


async def _open_or_create(config: ServeConfig, waiting: Waiting) -> DataDirectory | None:
    if set_aside.is_unfinished(config.data_dir):
        with bootstrap.locked(config.data_dir):
            logger.warning("finished moving the old data to %s", set_aside.move(config.data_dir))
    directory = _open_existing(config)
    if directory is not None:
        with ExitStack() as stack:
            stack.callback(directory.close)
            if not await _discard_if_obsolete(config, directory):
                stack.pop_all()
                return directory
    elif DataDirectory.is_used(config.data_dir):
        return open_as_founder(config)
    return await create_directory(config, waiting)


def is_founding_member(directory: DataDirectory) -> bool:
    """Return whether this member formed its cluster from an empty directory rather than a backup."""
    return not directory.is_joined and not read_base(directory.path)


async def _discard_if_obsolete(config: ServeConfig, directory: DataDirectory) -> bool:
    """Discard a blank directory's obsolete identity, and return True if so. Raises SecondCluster."""
    if not (directory.is_joined or is_founding_member(directory)):
        return False
    if not bootstrap.is_blank(directory) or not await is_obsolete(config, directory):
        second_cluster.check(config.data_dir)
        return False
    logger.info(
        "%s holds no data, and the cluster does not accept it as member %x: starting as an empty member",
        config.data_dir,
        directory.identity.node_id,
    )
    second_cluster.forget(config.data_dir)
    bootstrap.discard_blank(directory)
    return True


def _open_existing(config: ServeConfig) -> DataDirectory | None:
    """Return the directory if the settings show that this member has used it before."""
    if problem := interruption(config.data_dir):
        raise StorageError(problem)
    try:
        directory = DataDirectory.open(config.data_dir)
    except WrongIdentity:
        return None  # unused, so this is the first start
    _warn_if_root(config.data_dir)
    if not config.is_cluster_given or directory.is_joined:
        return directory
    is_listed_peer = config.node_id in config.members and directory.identity.node_id in config.members
    if (config.is_joining and not is_listed_peer) or _matches_config(config, directory):
        _warn_if_other_cluster(config, directory)
        return directory
    directory.close()
    if directory.members[directory.identity.node_id].name == config.name:
        raise WrongIdentity(
            f"{config.data_dir} was created or restored with another --initial-cluster-token. What to do: "
            "start with its original token, or without one if it had none. If it has just been "
            "restored, you can instead restore all members again with this token"
        )
    return None  # the caller reopens it with the configured id, which raises an error naming its owner


def _warn_if_root(data_dir: str) -> None:
    """Warn if root runs a member that belongs to another user, who would then be unable to start it."""
    owner = os.stat(os.path.join(data_dir, IDENTITY)).st_uid
    if owner and os.geteuid() == 0:
        logger.warning(
            "%s belongs to user %d, who cannot read files written by root. What to do: stop this member, "
            "run `chown -R %d %s`, and start it as that user",
            data_dir,
            owner,
            owner,
            data_dir,
        )


def _matches_config(config: ServeConfig, directory: DataDirectory) -> bool:
    """Return whether the directory was created for the configured member: under its current peer URLs or, if
    it has moved, under its name and token."""
    node_id = directory.identity.node_id
    stored = directory.members[node_id]
    ids = [member_id(stored.peer_urls, token) for token in (config.cluster_token, NO_TOKEN)]
    return node_id == config.node_id or (stored.name == config.name and node_id in ids)


def _warn_if_other_cluster(config: ServeConfig, directory: DataDirectory) -> None:
    """Warn if the directory may belong to another cluster.

    Two clusters may have members with the same name, and the same token if none was chosen.
    """
    initial = {url for member in directory.members.values() for url in member.peer_urls}
    if initial.isdisjoint(url for member in config.members.values() for url in member.peer_urls):
        logger.warning(
            "%s was created with addresses (%s) that are not in --initial-cluster. If this is the right "
            "directory and all members have moved, omit that flag",
            config.data_dir,
            format_member_urls(member.peer_urls for member in directory.members.values()),
        )


def warn_if_initial_cluster_changed(config: ServeConfig, directory: DataDirectory) -> None:
    """Warn if --initial-cluster was corrected after the first start. Call this while the cluster has not
    formed, because with an outdated list it never will."""
    initial, configured = (
        format_member_urls(member.peer_urls for member in members.values())
        for members in (directory.members, config.members)
    )
    if config.is_cluster_given and initial != configured:
        logger.warning(
            "%s was created for a cluster of %s, so the current --initial-cluster is ignored. What to do: if "
            "that list is wrong, move this directory aside and start with an empty one, or restore the "
            "backup again",
            config.data_dir,
            initial,
        )
