"""Decides whether a lease in a file is *local*, meaning that it comes from the import's target cluster.

The best evidence is the cluster's history: some key had that lease at the file's revision. Any key that the
user can read counts, since keys can be renamed in the file. If that revision cannot be read, the cluster id
decides. The id is weaker evidence, since clusters started with the same settings share it. If a file has
neither a cluster id nor a TTL, its lease counts as local, so that such a backup can be imported.

Each line also records its key's put revision. Only a put at that revision counts as evidence, since an
earlier import may have made any other. The history is also read at the put revision if the file lost its
header, or was exported from a restored copy, whose history matches the original's only up to the backup.
For keys that came from the backup, a restored cluster also accepts the original's cluster id. If a file has
no revision at all, the whole history is searched.

An earlier import may happen to have written the key at its put revision. So if the file names another
cluster, a put counts only if it is in the part of the history that this cluster restored from a backup.
"""

from __future__ import annotations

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
        record = self._file_leases[lease]
        if record.cluster_id and not self._cluster_id:
            self._source = await fetch_source(self._client._calls)
            self._cluster_id = (await self._client.member_list(linearizable=False)).header.cluster_id
        is_foreign = bool(record.cluster_id) and not self._matches_cluster_id(record)
        may_be_imported = is_foreign and record.ttl_s is not None  # no import grants a lease without a TTL
        revisions, scan_revision = record.revisions, next(iter(record.revisions), None)
        if record.put_revision and (not revisions or record.cluster_id not in (0, self._cluster_id)):
            revisions, scan_revision = (*revisions, record.put_revision), None
        for revision in revisions or (_FIRST_REVISION,):
            try:
                kv = await self._client.get(key, revision=revision)
            except RequestRefused as error:
                if error.message != FUTURE_REVISION_TEXT and self._matches_cluster_id(record):
                    return True
            else:
                if kv is not None and kv.lease == lease and self._is_exported_put(kv):
                    if not may_be_imported or kv.mod_revision <= self._source.revision:
                        return True
        return not is_foreign and await self._was_attached_to_any_key(lease, key, scan_revision)

    def _is_exported_put(self, kv: KeyValue) -> bool:
        """Return whether `kv` has one of the file's leases, and was put at the revision given in the file."""
        record = self._file_leases.get(kv.lease)
        return record is not None and record.put_revision in (0, kv.mod_revision)

    def _matches_cluster_id(self, record: FileLease) -> bool:
        if not record.cluster_id:
            return record.ttl_s is None
        # etcdctl prints the id as a JSON number, which jq 1.6 and JavaScript round to a float.
        local_ids = {float(self._cluster_id), float(self._source.cluster_at(record.put_revision))}
        return any(float(id_) in local_ids for id_ in (record.cluster_id, record.restored_from) if id_)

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
