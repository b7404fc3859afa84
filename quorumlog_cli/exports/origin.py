"""Decides whether a lease in a file is *local*, meaning that it comes from the import's target cluster.

The best evidence is the cluster's history: the lease is local if a key had it at the revision of the export.
Any key that the user can read will do, since keys may have been renamed in the file. If that revision cannot
be read, the cluster ids are compared instead. This is weaker evidence, since clusters that were started with
the same settings have the same id. If the file has neither a cluster id nor a TTL, the lease is assumed to be
local, so that such a backup can be imported.

Each line also records the revision at which its key was put (its *put revision*). Only a put at that revision
counts as evidence, because any other could come from an earlier import. An earlier import could even have
hit that revision by chance. So if the file names another cluster, the put must also lie in the part of the
history that this cluster restored from a backup.

The key is also read at its put revision if the file has lost its header, or was exported from a restored copy
of this cluster, since the two histories agree only up to the backup. For keys that came from a backup, a
restored cluster also accepts the original cluster's id. If the file has no revisions at all, the whole
history is searched.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from kvstore.client import Client, KeyValue, PermissionDenied, RequestRefused, prefix_range
from kvstore.client.changes import SCAN_TIMEOUT_S
from kvstore.client.connection import STATUS
from kvstore.client.errors import FUTURE_REVISION_TEXT
from kvstore.client.pager import Pager
from kvstore.client.permissions import readable_ranges
from kvstore.client.source import Source, fetch_source
from kvstore.key_ranges import KeyRange
from kvstore.pb.rpc_pb2 import StatusRequest
from quorumlog_cli.exports.formats import FileLease

_PAGE_KEYS: Final = 10_000
_PAGE_BYTES: Final = 1024 * 1024

_FIRST_REVISION: Final = 1
"""If this revision can be read, no part of the history is compacted."""


class Origin:
    """Determines the origin of one file's leases."""

    def __init__(self, client: Client, file_leases: Mapping[int, FileLease], user: str) -> None:
        """Prepare to query `client`. `user` is the name in its login or certificate, if any."""
        self._client = client
        self._user = user
        self._file_leases = file_leases
        self._cluster_id = 0
        self._source = Source()
        self._readable: list[KeyRange] | None = None
        self._scanned: dict[tuple[KeyRange, int | None], set[int]] = {}
        """The file's leases that were attached to a key, for each scanned range and revision."""
        self._scan_lock = asyncio.Lock()

    async def is_local(self, lease: int, key: bytes) -> bool:
        """Return whether the lease of `key` in the file comes from this cluster. Raises ClientError."""
        file_lease = self._file_leases[lease]
        if file_lease.cluster_id and not self._cluster_id:
            self._source = await fetch_source(self._client._calls)
            self._cluster_id = (await self._client.member_list(linearizable=False)).header.cluster_id
        is_foreign = bool(file_lease.cluster_id) and not self._matches_cluster_id(file_lease)
        may_be_imported = (
            is_foreign and file_lease.ttl_s is not None
        )  # no import grants a lease without a TTL
        revisions, scan_revision = file_lease.revisions, next(iter(file_lease.revisions), None)
        if file_lease.put_revision and (not revisions or file_lease.cluster_id not in (0, self._cluster_id)):
            revisions, scan_revision = (*revisions, file_lease.put_revision), None
        for revision in revisions or (_FIRST_REVISION,):
            try:
                kv = await self._client.get(key, revision=revision)
            except RequestRefused as error:
                if error.message != FUTURE_REVISION_TEXT and self._matches_cluster_id(file_lease):
                    return True
            else:
                if kv is not None and kv.lease == lease and self._is_exported_put(kv):
                    if not may_be_imported or kv.mod_revision <= self._source.revision:
                        return True
        return not is_foreign and await self._was_attached_to_any_key(lease, key, scan_revision)

    def _is_exported_put(self, kv: KeyValue) -> bool:
        """Return whether `kv` has one of the file's leases, and was put at the revision given in the file."""
        file_lease = self._file_leases.get(kv.lease)
        return file_lease is not None and file_lease.put_revision in (0, kv.mod_revision)

    def _matches_cluster_id(self, file_lease: FileLease) -> bool:
        if not file_lease.cluster_id:
            return file_lease.ttl_s is None
        # etcdctl prints the id as a JSON number, which jq 1.6 and JavaScript round to a float.
        local_ids = {float(self._cluster_id), float(self._source.cluster_at(file_lease.put_revision))}
        return any(
            float(id_) in local_ids for id_ in (file_lease.cluster_id, file_lease.restored_from) if id_
        )

    async def _was_attached_to_any_key(self, lease: int, key: bytes, revision: int | None) -> bool:
        async with self._scan_lock:
            if self._readable is None:
                self._readable = await self._readable_ranges()
            for keys in self._readable or [(key, b"")]:
                if (keys, revision) not in self._scanned:
                    self._scanned[keys, revision] = {
                        kv.lease async for kv in self._scan(keys, revision) if self._is_exported_put(kv)
                    }
                if lease in self._scanned[keys, revision]:
                    return True
        return False

    async def _readable_ranges(self) -> list[KeyRange]:
        """Return the key ranges that the user may read, or [] if the user's roles cannot be looked up, for
        example behind a proxy that uses its own certificate."""
        everything = prefix_range(b"")
        with suppress(PermissionDenied):
            await self._client.range(*everything, count_only=True, timeout_s=SCAN_TIMEOUT_S)
            return [everything]
        if self._user:
            with suppress(PermissionDenied):
                return await readable_ranges(self._client.auth, self._user)
        return []

    async def _is_quorumlog(self) -> bool:
        """Return whether the server is quorumlog. With `keys_only`, etcd 3.7 reports no leases."""
        with suppress(RequestRefused):  # some etcd releases restrict this call to root
            return bool((await self._client._calls.read(STATUS, StatusRequest(), None)).release)
        return False

    async def _scan(self, keys: KeyRange, revision: int | None) -> AsyncIterator[KeyValue]:
        """Yield `keys` as they were at `revision`, or all their versions if that is None."""
        with suppress(RequestRefused):  # the revision is unavailable, or the user may not read the keys
            if revision is None:
                async with aclosing(self._client.history(*keys, include_reserved=True)) as events:
                    async for event in events:
                        yield event.kv
            else:
                read_range = partial(self._client.range, keys_only=await self._is_quorumlog())
                pager = Pager(read_range, *keys, revision=revision, page_bytes=_PAGE_BYTES)
                while pager.has_more:
                    for kv in await pager.read(_PAGE_KEYS):
                        yield kv
