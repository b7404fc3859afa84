"""Grants, renews or reuses the leases of imported keys.

An imported key stays attached to its lease. Otherwise a lock or a dead service's address would never expire.
Lease ids are preserved, so keys that shared a lease still do, and repeating an import creates no new leases.

A lease is *local* if it comes from the target cluster: see `quorumlog_cli.exports.origin`.

    the lease                              exists in cluster     missing from cluster
    is local, or ended before the export   use it                skip its keys: they would be gone anyway
    any other, with a TTL in the file      renew it              grant it
    any other                              use it                reject the import

A lease is granted or renewed just before its first key is written, and expires if the import stops there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final, Literal

from kvstore.client import Client, PolicyUnmet, RequestRefused
from quorumlog_cli.exports.formats import Entry, FileLease
from quorumlog_cli.exports.origin import Origin

_CONCURRENT_REQUESTS: Final = 32
"""The concurrency limit. Every key may have its own lease, and each request covers only one lease."""

_Action = Literal["use", "skip", "renew", "grant", "refuse"]


class ImportLeases:
    """The leases of one file. Methods raise ClientError."""

    def __init__(
        self, client: Client, file_leases: Mapping[int, FileLease], *, user: str, skips_missing: bool
    ) -> None:
        """With `skips_missing`, no lease is granted or renewed."""
        self._client = client
        self._file_leases = file_leases
        self._skips_missing = skips_missing
        self._actions: dict[int, _Action] = {0: "use"}
        self._origin = Origin(client, file_leases, user)
        self.missing = 0
        """The number of leases that the import has to grant."""

    async def plan(self, batch: Sequence[Entry]) -> Entry | None:
        """Choose an action for each lease in `batch`. Return the first entry that must be rejected."""
        keys = {entry.lease: entry.key for entry in reversed(batch) if entry.lease not in self._actions}
        actions = await for_each_lease(lambda lease: self._choose_action(lease, keys[lease]), keys)
        self._actions |= actions
        self.missing += list(actions.values()).count("grant")
        return next((entry for entry in batch if self._actions[entry.lease] == "refuse"), None)

    def importable(self, batch: Sequence[Entry]) -> list[Entry]:
        return [entry for entry in batch if self._actions[entry.lease] != "skip"]

    async def grant_or_renew(self, batch: Sequence[Entry]) -> None:
        """Grant or renew the leases of `batch` that still need it."""
        due = {entry.lease for entry in batch if self._actions[entry.lease] in ("grant", "renew")}
        await for_each_lease(self._grant_or_renew, due)

    async def skip_ended(self, batch: Sequence[Entry]) -> bool:
        """Skip the keys whose leases have expired during the import. Return whether there were any."""
        used = {entry.lease for entry in batch if entry.lease and self._actions[entry.lease] == "use"}
        statuses = await for_each_lease(self._client.lease_status, used)
        ended = [lease for lease, status in statuses.items() if status is None]
        for lease in ended:
            self._actions[lease] = "skip"
        return bool(ended)

    async def _choose_action(self, lease: int, key: bytes) -> _Action:
        exists, ttl_s = await self._client.lease_status(lease) is not None, self._file_leases[lease].ttl_s
        if exists and ttl_s is None:
            return "use"
        if self._skips_missing or ttl_s == 0 or await self._origin.is_local(lease, key):
            return "use" if exists else "skip"
        if ttl_s is None:
            return "refuse"
        return "renew" if exists else "grant"

    async def _grant_or_renew(self, lease: int) -> None:
        if self._actions[lease] == "grant" or await self._client.lease_keep_alive(lease) <= 0:
            ttl_s = self._file_leases[lease].ttl_s
            assert ttl_s is not None
            try:
                with suppress(PolicyUnmet):  # granted anyway; the puts will report the unmet policy
                    await self._client.lease_grant(ttl_s, lease_id=lease)
            except RequestRefused:
                if await self._client.lease_status(lease) is None:  # a concurrent import may have granted it
                    raise
        self._actions[lease] = "use"


async def for_each_lease[T](request: Callable[[int], Awaitable[T]], leases: Iterable[int]) -> dict[int, T]:
    """Return the result of `request` for each lease. The requests run concurrently."""
    results: dict[int, T] = {}
    for group in batched(leases, _CONCURRENT_REQUESTS, strict=False):
        outcomes = await asyncio.gather(*map(request, group), return_exceptions=True)
        for lease, outcome in zip(group, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                raise outcome
            results[lease] = outcome
    return results
