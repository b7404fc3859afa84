"""Finds out whether a restore has already taken place, for `snapshot restore --replace`.

A restore is identified by its base: the backup's digest and the revision bump. Repeating one must neither
discard the writes since, nor give a replaced machine the identity of a member that has already run.
"""

import asyncio
from contextlib import suppress

from quorumlog_server.files.restored_note import DamagedNote, read_base
from quorumlog_server.member.certificates import transport_options
from quorumlog_server.settings.flags import ServeConfig
from raft import DataDirectory, DescribeFailed, bootstrap
from raft.internal import address_of


def is_restored(config: ServeConfig, base: bytes) -> bool:
    """Return whether this member has been restored to `base`, or the others run a cluster that has. Raises
    StorageError."""
    with suppress(DamagedNote):
        if DataDirectory.is_used(config.data_dir) and read_base(config.data_dir) == base:
            return True
    return asyncio.run(_is_running(config, base))


async def _is_running(config: ServeConfig, base: bytes) -> bool:
    transport = bootstrap.EmptyMemberTransport(transport_options(config))

    async def is_running_at(url: str) -> bool:
        try:
            cluster = await transport.describe(address_of(url))
        except DescribeFailed:
            return False
        return cluster.application == base and not cluster.is_founding

    urls = {url for member in config.members.values() for url in member.peer_urls}
    return any(await asyncio.gather(*map(is_running_at, urls.difference(config.advertise_peer_urls))))
