"""Finds the leases for puts with a TTL, so that rewrites with the same TTL need only two.

The first put grants a lease whose id shows that it was made for this key and this TTL. A rewrite leaves alone
the lease that it finds on the key. So a put that fails does not extend the life of the old value, an undo
restores that value with its own deadline, and a caller may revoke its lease after the put.

Instead, a rewrite takes a *spare*. The ids for a key form a sequence, and the spare is the previous or the
next one in it: a live one is renewed, or else the next one is granted. So rewrites alternate between two
leases. If a caller always revokes the previous one, they move on to new ids, which no delayed revoke can hit.

A put revokes only a lease that nobody else can know. etcd's API cannot revoke a lease only if it is empty, so
revoking a spare could delete the key that another client has just attached to it.

The grant or renewal precedes the write, so no key expires early, wherever the client dies. A crash leaves at
most a lease without keys, which expires.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import ClassVar, Final, NamedTuple

from kvstore.client import connection as wire
from kvstore.client.arguments import build, check_seconds, to_bytes
from kvstore.client.errors import (
    LEASE_NOT_FOUND_TEXT,
    ClientError,
    Fault,
    PolicyUnmet,
    RequestRefused,
    Unavailable,
)
from kvstore.client.failover import Failover
from kvstore.client.operations import Operation, Put, Range, Txn
from kvstore.client.results import TxnResult
from kvstore.pb import rpc_pb2

_HASH_BITS: Final = 32
_SEQUENCE_NUMBERS: Final = 2**30
"""A lease id is a sequence number followed by a hash. With 62 bits, it is below `kvstore.lock_leases`."""

_LATE_TEXT: Final = "the TTL ended before the put arrived"


class _LatePut(Unavailable, RequestRefused):
    """A put arrived after its lease had ended. Programs written for 0.7.0 catch this as RequestRefused."""

    fault: ClassVar[Fault] = "cluster"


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

    def lease_id(self, number: int) -> int:
        number %= _SEQUENCE_NUMBERS
        digest = hashlib.blake2b(b"%d %d %b" % (number, self.ttl_s, self.key), digest_size=_HASH_BITS // 8)
        return number << _HASH_BITS | int.from_bytes(digest.digest())

    def number_of(self, lease_id: int) -> int | None:
        """Return the sequence number of a lease; None if it was not made for this key and this TTL."""
        number = lease_id >> _HASH_BITS
        return number if lease_id == self.lease_id(number) else None


def has_ttl(txn: Txn) -> bool:
    return any(put.ttl_s is not None for put in _puts(txn))


class TtlLeases:
    """The leases for the puts with a TTL in one write. A single put is given as a txn of its own."""

    def __init__(self, calls: Failover, txn: Txn, timeout_s: float | None) -> None:
        self._calls = calls
        self._txn = txn
        self._timeout_s = timeout_s
        self._leases = dict.fromkeys(_key_ttls(_puts(txn)), 0)
        self._new: list[_KeyTtl] = []
        """The puts that have got the first lease of a new sequence."""
        self.leased_txn(txn).to_request()  # an invalid argument must raise before any lease is granted

    @asynccontextmanager
    async def acquired(self) -> AsyncGenerator[None, None]:
        """Renew or grant the leases for the write in the block. Revoke the new ones if it is not applied."""
        try:
            await self._acquire()
            yield
        except RequestRefused as error:
            await self._revoke(self._new)
            if error.message != LEASE_NOT_FOUND_TEXT or await self._may_lack_named_lease():
                raise
            raise _LatePut(_LATE_TEXT, code="UNAVAILABLE", endpoint=error.endpoint, is_write=True) from None
        except Unavailable:
            for each in self._new:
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
        await self._revoke(each for each in self._new if each not in used)

    async def _acquire(self) -> None:
        try:
            for each in self._leases:
                with suppress(RequestRefused):  # the user may only lack the permission to read
                    self._leases[each] = await self._acquire_spare(each)
                if not self._leases[each]:
                    self._leases[each] = each.lease_id(secrets.randbelow(_SEQUENCE_NUMBERS))
                    await self._grant(self._leases[each], each.ttl_s)
                    self._new.append(each)
        except RequestRefused:
            raise
        except ClientError as error:  # the caller asks about the write, which was not sent
            raise Unavailable(
                error.message, code=error.code, endpoint=error.endpoint, is_write=True
            ) from error

    async def _acquire_spare(self, wanted: _KeyTtl) -> int:
        """Renew or grant a spare, and return it. Return 0 if the put has to begin a new sequence."""
        lookup = Range(wanted.key, keys_only=True).to_request()
        found = await self._calls.read(wire.RANGE, lookup, self._timeout_s, wire.LEASE_LOOKUP)
        if not found.kvs or (number := wanted.number_of(found.kvs[0].lease)) is None:
            return 0
        previous, following = wanted.lease_id(number - 1), wanted.lease_id(number + 1)
        for spare in (previous, following):
            if await self._renew(spare, wanted):
                return spare
        try:
            await self._grant(following, wanted.ttl_s)
        except RequestRefused:  # a concurrent put may have granted it
            return following if await self._renew(following, wanted) else 0
        return following

    async def _renew(self, lease_id: int, wanted: _KeyTtl) -> bool:
        """Renew a lease if it exists, lasts long enough, and has no other key. Return whether it was."""
        status = await self._status(lease_id, keys=True)
        # An import keeps the id, but grants the TTL in its file, which may have been edited.
        if status.grantedTTL < wanted.ttl_s or any(key != wanted.key for key in status.keys):
            return False
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease_id)
        return (await self._calls.read(wire.LEASE_KEEP_ALIVE, request, self._timeout_s)).TTL > 0

    async def _grant(self, lease_id: int, ttl_s: int) -> None:
        request = build(rpc_pb2.LeaseGrantRequest, TTL=ttl_s, ID=lease_id)
        with suppress(PolicyUnmet):  # granted all the same. The write reports on the policy
            await self._calls.write(wire.LEASE_GRANT, request, self._timeout_s)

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


def _executed_puts(txn: Txn, result: TxnResult) -> Iterator[Put]:
    """Yield the puts in the branches that `result` has taken."""
    nested = (each for each in result.responses if isinstance(each, TxnResult))
    for operation in txn.success if result.succeeded else txn.failure:
        if isinstance(operation, Put):
            yield operation
        elif isinstance(operation, Txn):
            yield from _executed_puts(operation, next(nested))
