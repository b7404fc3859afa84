"""Finds the leases for puts with a TTL, so that rewriting a key leaves no lease behind.

A put renews and reuses its key's lease if an earlier put has made that lease for this key and this TTL, which
the id shows, and if no other key is attached to it. Otherwise it gets a new lease.

A lease that a key has had is never revoked. etcd's API cannot revoke a lease only if it is empty, so that
could delete a key that somebody has just attached. And an undo needs the former lease.

The renewal precedes the write, so no key expires early, wherever the client dies. It also extends the life of
the old value, so it is sent only if the server would accept the write, and the comparisons select the put.
A crash leaves at most a renewed lease, or a new one without keys, which expires.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.client import connection as wire
from kvstore.client.arguments import build, check_seconds, to_bytes
from kvstore.client.errors import LEASE_NOT_FOUND_TEXT, ClientError, PolicyUnmet, RequestRefused, Unavailable
from kvstore.client.failover import Failover
from kvstore.client.interface import BasicClient
from kvstore.client.operations import Operation, Put, Range, Txn
from kvstore.client.probe import probe
from kvstore.client.ranges import read_page
from kvstore.client.results import TxnResult
from kvstore.pb import rpc_pb2

_HASH_BITS: Final = 32
_NONCES: Final = range(1, 2**30)
"""A lease id is a nonce followed by a hash. With 62 bits, it is below those of `kvstore.lock_leases`."""

_LATE_TEXT: Final = "the TTL ended before the put arrived"


class _KeyTtl(NamedTuple):
    """What a lease is made for."""

    key: bytes
    ttl_s: int

    @classmethod
    def of(cls, put: Put) -> _KeyTtl:
        if put.lease or put.ignore_lease:
            raise ValueError("ttl_s excludes lease and ignore_lease")
        if not isinstance(put.ttl_s, int):
            raise TypeError(f"ttl_s must be a whole number of seconds, not {type(put.ttl_s).__name__}")
        check_seconds("ttl_s", put.ttl_s)
        return cls(to_bytes("key", put.key), put.ttl_s)

    def lease_id(self, nonce: int) -> int:
        digest = hashlib.blake2b(b"%d %d %b" % (nonce, self.ttl_s, self.key), digest_size=_HASH_BITS // 8)
        return nonce << _HASH_BITS | int.from_bytes(digest.digest())

    def owns(self, lease_id: int) -> bool:
        return lease_id == self.lease_id(lease_id >> _HASH_BITS)


def has_ttl(txn: Txn) -> bool:
    return any(put.ttl_s is not None for put in _puts(txn))


class TtlLeases:
    """The leases for the puts with a TTL in one write. A single put is given as a txn of its own."""

    def __init__(
        self, client: BasicClient, calls: Failover, txn: Txn, *, repair: bool, timeout_s: float | None
    ) -> None:
        self._client = client
        self._calls = calls
        self._txn = txn
        self._repair = repair
        self._timeout_s = timeout_s
        self._leases = dict.fromkeys(_key_ttls(_puts(txn)), 0)
        self._granted: list[_KeyTtl] = []
        self.leased_txn(txn).to_request()  # an invalid argument must raise before any lease is granted

    @asynccontextmanager
    async def acquired(self) -> AsyncGenerator[None, None]:
        """Renew or grant the leases for the write in the block. Revoke the new ones if it is not applied."""
        try:
            await self._acquire()
            yield
        except RequestRefused as error:
            await self._revoke(self._granted)
            if error.message != LEASE_NOT_FOUND_TEXT or await self._may_lack_named_lease():
                raise
            raise Unavailable(
                _LATE_TEXT, code="UNAVAILABLE", endpoint=error.endpoint, is_write=True
            ) from None
        except Unavailable:
            for each in self._granted:
                self._calls.write_soon(wire.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=self._leases[each]))
            raise

    def leased_put(self, put: Put) -> Put:
        """Return `put` with a lease in place of its TTL."""
        return put if put.ttl_s is None else replace(put, lease=self._leases[_KeyTtl.of(put)], ttl_s=None)

    def leased_txn(self, txn: Txn) -> Txn:
        """Return `txn` with leases in place of its TTLs."""

        def leased(operation: Operation) -> Operation:
            if isinstance(operation, Txn):
                return self.leased_txn(operation)
            return self.leased_put(operation) if isinstance(operation, Put) else operation

        return Txn(txn.compare, tuple(map(leased, txn.success)), tuple(map(leased, txn.failure)))

    async def revoke_unused(self, result: TxnResult) -> None:
        """Revoke the new leases of the branches that were not executed."""
        used = set(_key_ttls(_executed_puts(self._txn, result)))
        await self._revoke(each for each in self._granted if each not in used)

    async def _acquire(self) -> None:
        try:
            with suppress(RequestRefused):  # the write decides: its user may only lack the permission to read
                await self._reuse()
            for each, lease_id in self._leases.items():
                if not lease_id:
                    await self._grant(each)
        except RequestRefused:
            raise
        except ClientError as error:  # the caller asks about the write, which was not sent
            raise Unavailable(
                error.message, code=error.code, endpoint=error.endpoint, is_write=True
            ) from error

    async def _reuse(self) -> None:
        found = {each: lease_id for each in self._leases if (lease_id := await self._reusable_lease(each))}
        if not found:
            return
        await probe(
            self._client, [self.leased_txn(self._txn)], repair=self._repair, timeout_s=self._timeout_s
        )
        for each in _key_ttls(await self._selected_puts()):
            if each in found:
                request = rpc_pb2.LeaseKeepAliveRequest(ID=found[each])
                if (await self._calls.read(wire.LEASE_KEEP_ALIVE, request, self._timeout_s)).TTL > 0:
                    self._leases[each] = found[each]

    async def _reusable_lease(self, wanted: _KeyTtl) -> int:
        """Return the key's lease if it was made for this TTL and has no other key; otherwise 0."""
        found = await read_page(self._calls, Range(wanted.key, keys_only=True), self._timeout_s)
        if not found.kvs or not wanted.owns(lease_id := found.kvs[0].lease):
            return 0
        status = await self._status(lease_id, keys=True)
        # An import keeps the id, but grants the TTL in its file, which may have been edited.
        return lease_id if status.grantedTTL >= wanted.ttl_s and list(status.keys) == [wanted.key] else 0

    async def _selected_puts(self) -> Iterator[Put]:
        """Return the puts that the txn would execute now."""
        comparisons = _only_comparisons(self._txn)
        if comparisons == Txn() and not self._txn.failure:
            return _puts(self._txn)
        return _executed_puts(self._txn, await self._client.txn(comparisons, timeout_s=self._timeout_s))

    async def _grant(self, wanted: _KeyTtl) -> None:
        lease_id = wanted.lease_id(secrets.choice(_NONCES))
        request = build(rpc_pb2.LeaseGrantRequest, TTL=wanted.ttl_s, ID=lease_id)
        with suppress(PolicyUnmet):  # granted all the same. The write reports on the policy
            await self._calls.write(wire.LEASE_GRANT, request, self._timeout_s)
        self._leases[wanted] = lease_id
        self._granted.append(wanted)

    async def _revoke(self, unused: Iterable[_KeyTtl]) -> None:
        with suppress(ClientError):  # then the rest expires
            for each in unused:
                request = rpc_pb2.LeaseRevokeRequest(ID=self._leases[each])
                with suppress(RequestRefused):  # it has expired already
                    await self._calls.write(wire.LEASE_REVOKE, request, self._timeout_s)

    async def _may_lack_named_lease(self) -> bool:
        """Return False if all leases exist that the caller has named in other puts of the txn."""
        named = {put.lease for put in _puts(self._txn) if put.lease}
        try:
            statuses = [await self._status(lease_id) for lease_id in named]
        except ClientError:
            return True
        return any(status.TTL < 0 for status in statuses)

    async def _status(self, lease_id: int, *, keys: bool = False) -> rpc_pb2.LeaseTimeToLiveResponse:
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
        return await self._calls.read(wire.LEASE_TIME_TO_LIVE, request, self._timeout_s)


def _key_ttls(puts: Iterable[Put]) -> Iterator[_KeyTtl]:
    return (_KeyTtl.of(put) for put in puts if put.ttl_s is not None)


def _puts(txn: Txn) -> Iterator[Put]:
    for operation in (*txn.success, *txn.failure):
        if isinstance(operation, Put):
            yield operation
        elif isinstance(operation, Txn):
            yield from _puts(operation)


def _only_comparisons(txn: Txn) -> Txn:
    """Return `txn` without any operation but its nested txns."""
    success, failure = (
        tuple(_only_comparisons(each) for each in branch if isinstance(each, Txn))
        for branch in (txn.success, txn.failure)
    )
    return Txn(txn.compare, success, failure)


def _executed_puts(txn: Txn, result: TxnResult) -> Iterator[Put]:
    """Yield the puts in the branches that `result` has taken."""
    nested = (each for each in result.responses if isinstance(each, TxnResult))
    for operation in txn.success if result.succeeded else txn.failure:
        if isinstance(operation, Put):
            yield operation
        elif isinstance(operation, Txn):
            yield from _executed_puts(operation, next(nested))
