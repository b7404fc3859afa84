"""Decides whether a lease in a file is *local*: whether it comes from the cluster that an import writes to.

The best evidence is the cluster's history: at the revision of the file, a key had that lease. If that
revision cannot be read, the id of the cluster decides. It is weaker, since clusters that were started with
the same settings share it. An export of 0.7.0 has neither that id nor a TTL. Its lease then counts as local,
so that an old backup can still be imported.

A filtered file may have no revision. The id decides then too, or else the history of the lease's key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from kvstore.client import Client, RequestRefused, prefix_range
from kvstore.client.errors import FUTURE_REVISION_TEXT
from kvstore.client.pager import Pager
from quorumlog_cli.exports.formats import FileLease

_PAGE_KEYS: Final = 10_000
_PAGE_BYTES: Final = 1024 * 1024


class Origin:
    """The origin of the leases of one file."""

    def __init__(self, client: Client, in_file: Mapping[int, FileLease]) -> None:
        self._client = client
        self._in_file = in_file
        self._cluster_id = 0
        self._leases_at: dict[int, set[int]] = {}
        """For each revision that was scanned, the leases of the file that a key had then."""
        self._scanning = asyncio.Lock()

    async def is_local(self, lease: int, key: bytes, *, is_alive: bool) -> bool:
        """`key` has the lease in the file. `is_alive`: whether the cluster has it. Raises ClientError."""
        in_file = self._in_file[lease]
        if not in_file.revisions:
            if in_file.cluster_id:
                return await self._matches_cluster_id(in_file)
            return not is_alive and await self._has_ever_had(key, lease)
        for revision in in_file.revisions:
            try:
                found = await self._client.get(key, revision=revision)
            except RequestRefused as error:
                if error.message != FUTURE_REVISION_TEXT and await self._matches_cluster_id(in_file):
                    return True
            else:
                if found is not None and found.lease == lease:
                    return True
        # The key may have been renamed. A scan is costly, and would spare a live lease only a renewal.
        return not is_alive and await self._any_key_had(lease, in_file.revisions[0])

    async def _matches_cluster_id(self, in_file: FileLease) -> bool:
        if not in_file.cluster_id:
            return in_file.ttl_s is None
        if not self._cluster_id:
            self._cluster_id = (await self._client.member_list(linearizable=False)).header.cluster_id
        return in_file.cluster_id == self._cluster_id

    async def _has_ever_had(self, key: bytes, lease: int) -> bool:
        with suppress(RequestRefused):  # the user may not read the key
            async with aclosing(self._client.history(key)) as events:
                async for event in events:
                    if event.kv.lease == lease:
                        return True
        return False

    async def _any_key_had(self, lease: int, revision: int) -> bool:
        in_file = self._in_file[lease]
        if in_file.cluster_id and not await self._matches_cluster_id(in_file):
            return False
        async with self._scanning:
            if revision not in self._leases_at:
                self._leases_at[revision] = await self._scan(revision)
        return lease in self._leases_at[revision]

    async def _scan(self, revision: int) -> set[int]:
        read_range = partial(self._client.range, keys_only=True)
        pager = Pager(read_range, *prefix_range(b""), revision=revision, page_bytes=_PAGE_BYTES)
        leases = set[int]()
        with suppress(RequestRefused):  # the cluster lacks the revision, or the user may not read all keys
            while pager.has_more:
                leases.update(kv.lease for kv in await pager.read(_PAGE_KEYS) if kv.lease in self._in_file)
        return leases
