"""The basic requests on which transactions, locks, services, history and undo are built."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Protocol

from kvstore.client.acks import AckWish
from kvstore.client.lease import Lease
from kvstore.client.operations import SortOrder, SortTarget, Txn
from kvstore.client.results import KeyValue, LeaseStatus, PutResult, RangeResult, TxnResult
from kvstore.client.watch import WatchEvent


class BasicClient(Protocol):
    """The subset of `Client` that its components use. `Client` documents the methods."""

    async def put(self, key: bytes, value: bytes, *, lease: int = ...) -> PutResult: ...

    async def get(self, key: bytes) -> KeyValue | None: ...

    async def get_prefix(
        self, prefix: bytes, *, revision: int = ..., timeout_s: float | None = ...
    ) -> RangeResult: ...

    async def range(
        self,
        key: bytes,
        range_end: bytes = ...,
        *,
        limit: int = ...,
        revision: int = ...,
        sort_target: SortTarget = ...,
        sort_order: SortOrder = ...,
        serializable: bool = ...,
        count_only: bool = ...,
        max_create_revision: int = ...,
        timeout_s: float | None = ...,
    ) -> RangeResult: ...

    def range_pages(
        self,
        key: bytes,
        range_end: bytes,
        *,
        page_keys: int,
        revision: int,
        keys_only: bool,
        timeout_s: float,
    ) -> AsyncGenerator[RangeResult]: ...

    async def txn(
        self, txn: Txn, *, ack: AckWish | None = ..., repair: bool = ..., timeout_s: float | None = ...
    ) -> TxnResult: ...

    async def _idempotent_txn(self, txn: Txn) -> TxnResult: ...

    def watch(
        self, key: bytes, range_end: bytes = ..., *, start_revision: int
    ) -> AsyncGenerator[WatchEvent]: ...

    def _watch_copy(
        self,
        prefix: bytes,
        start_revision: int,
        tell_stale: bool,
        has_state_at: Callable[[int], Awaitable[bool]],
    ) -> AsyncGenerator[WatchEvent]: ...

    def lease(self, ttl_s: int) -> Lease: ...

    async def lease_revoke(self, lease_id: int) -> None: ...

    async def lease_status(self, lease_id: int, *, timeout_s: float) -> LeaseStatus | None: ...
