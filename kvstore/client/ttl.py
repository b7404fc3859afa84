"""Grants the leases for puts with a TTL.

Each put gets a new lease and leaves the key's previous lease to expire. Reusing that lease would let a caller
that kept its id delete a newer value. Revoking it would prevent an undo or import from restoring the old
value, and would delete any other keys attached to it.

The grant precedes the write. A crash between the two leaves a lease without keys, which expires.
"""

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
from kvstore.client.operations import Operation, Put, Txn
from kvstore.client.results import TxnResult
from kvstore.lock_leases import new_lease
from kvstore.pb import rpc_pb2

_LATE_TEXT: Final = "the TTL expired before the put arrived"


class _LatePut(Unavailable, RequestRefused):
    """A put arrived after its lease expired. The manual guarantees that this is also a RequestRefused."""

    fault: ClassVar[Fault] = "cluster"


class _KeyTtl(NamedTuple):
    """The key and TTL that a lease is granted for."""

    key: bytes
    ttl_s: int

    @classmethod
    def of(cls, put: Put) -> _KeyTtl:
        if put.lease or put.ignore_lease:
            raise ValueError("ttl_s cannot be combined with lease or ignore_lease")
        if not isinstance(put.ttl_s, int):
            raise TypeError(f"ttl_s must be a whole number of seconds, not {type(put.ttl_s).__name__}")
        check_seconds("ttl_s", put.ttl_s)
        return cls(to_bytes("key", put.key), put.ttl_s)


def has_ttl(txn: Txn) -> bool:
    return any(put.ttl_s is not None for put in _puts(txn))


class TtlLeases:
    """The leases for the puts with a TTL in one write. A single put is passed wrapped in a txn."""

    def __init__(self, calls: Failover, txn: Txn, timeout_s: float | None) -> None:
        self._calls = calls
        self._txn = txn
        self._timeout_s = timeout_s
        self._leases = {key_ttl: new_lease() for key_ttl in _key_ttls(_puts(txn))}
        self._granted: list[_KeyTtl] = []
        self.leased_txn(txn).to_request()  # an invalid argument must raise before any lease is granted

    @asynccontextmanager
    async def granted(self) -> AsyncGenerator[None]:
        """Grant the leases for the write in the block, and revoke them if it is not applied."""
        try:
            await self._grant()
            yield
        except RequestRefused as error:
            await self._revoke(self._granted)
            if error.message != LEASE_NOT_FOUND_TEXT or await self._is_explicit_lease_missing():
                raise
            raise _LatePut(_LATE_TEXT, code="UNAVAILABLE", endpoint=error.endpoint, is_write=True) from None
        except Unavailable:
            for key_ttl in self._granted:
                self._calls.write_in_background(
                    wire.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=self._leases[key_ttl])
                )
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
        """Revoke the leases of the branches that were not executed."""
        used = set(_key_ttls(_executed_puts(self._txn, result)))
        await self._revoke(key_ttl for key_ttl in self._granted if key_ttl not in used)

    async def _grant(self) -> None:
        try:
            for key_ttl, lease_id in self._leases.items():
                request = build(rpc_pb2.LeaseGrantRequest, TTL=key_ttl.ttl_s, ID=lease_id)
                with suppress(PolicyUnmet):  # still granted; the write itself reports the policy
                    await self._calls.write(wire.LEASE_GRANT, request, self._timeout_s)
                self._granted.append(key_ttl)
        except RequestRefused:
            raise
        except ClientError as error:  # report on the caller's write, which was not sent
            raise Unavailable(
                error.message, code=error.code, endpoint=error.endpoint, is_write=True
            ) from error

    async def _revoke(self, unused: Iterable[_KeyTtl]) -> None:
        with suppress(ClientError):  # the remaining leases will expire
            for key_ttl in unused:
                request = rpc_pb2.LeaseRevokeRequest(ID=self._leases[key_ttl])
                with suppress(RequestRefused):  # already expired
                    await self._calls.write(wire.LEASE_REVOKE, request, self._timeout_s)

    async def _is_explicit_lease_missing(self) -> bool:
        """Return whether a lease that the caller passed in another put of the txn is missing. Also return
        True if that cannot be determined."""
        explicit_ids = {put.lease for put in _puts(self._txn) if put.lease}
        try:
            statuses = [await self._status(lease_id) for lease_id in explicit_ids]
        except ClientError:
            return True
        return any(status.TTL < 0 for status in statuses)

    async def _status(self, lease_id: int) -> rpc_pb2.LeaseTimeToLiveResponse:
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease_id)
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
    """Yield the puts in the branches that were executed, according to `result`."""
    nested = (response for response in result.responses if isinstance(response, TxnResult))
    for operation in txn.success if result.succeeded else txn.failure:
        if isinstance(operation, Put):
            yield operation
        elif isinstance(operation, Txn):
            yield from _executed_puts(operation, next(nested))
