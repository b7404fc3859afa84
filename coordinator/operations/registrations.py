"""Registers the branches of TCC and XA transactions.

A registration updates the transaction's state with a compare-and-swap, so that no decision can miss a branch.
Concurrent writes would conflict, so a node batches its registrations for a transaction into one write, and
later arrivals share the next write. Each registration is accepted or rejected individually.

No request gets a response before its write completes. If the request that is writing the batch is cancelled,
the next request takes over. Registrations are idempotent, so it does not matter whether the cancelled write
was applied.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final
from weakref import WeakValueDictionary

from coordinator.errors import CoordinatorError
from coordinator.storage import records
from coordinator.storage.packed_kv import ACCEPTED_BYTES
from coordinator.transaction import Branch, Transaction

WRITE_BRANCHES_MAX: Final = 64
"""The most branches in one write. Each is checked against all earlier ones, which must not stall the node."""

type Change = Callable[[Transaction], bool]
"""Changes a transaction, or returns False if there is nothing to do. Raises CoordinatorError."""


@dataclass(slots=True, eq=False)
class _Registration:
    key: str
    value: bytes
    add: Change
    error: CoordinatorError | None = None
    is_done: bool = False


@dataclass
class _Queue:
    """The registrations for one transaction. The API's limit on open requests bounds their number."""

    registrations: list[_Registration] = field(default_factory=list)
    writer: asyncio.Lock = field(default_factory=asyncio.Lock)


class Registrations:
    """Batches the concurrent branch registrations of each transaction."""

    def __init__(self, store: Callable[[str, Change, Mapping[str, bytes]], Awaitable[None]]) -> None:
        """`store` applies a change to a transaction, and writes the result together with additional keys that
        the change may fill in."""
        self._store = store
        self._queues: WeakValueDictionary[str, _Queue] = WeakValueDictionary()

    async def register(self, gid: str, branch: Branch, add: Change) -> None:
        """Store a branch if `add` adds it to the transaction. Raises CoordinatorError."""
        queue = self._queues.setdefault(gid, _Queue())
        registration = _Registration(*records.branch_put(gid, branch), add)
        queue.registrations.append(registration)
        try:
            async with queue.writer:
                if not registration.is_done:  # the lock is fair, so this is the oldest pending one
                    await asyncio.sleep(0)  # let simultaneous requests join the batch
                    await self._write(gid, _next_batch(queue.registrations))
        finally:
            queue.registrations.remove(registration)
        assert registration.is_done
        if registration.error is not None:
            raise registration.error

    async def _write(self, gid: str, registrations: Iterable[_Registration]) -> None:
        batch = sorted(registrations, key=attrgetter("key"))  # match the order in which readers will see them
        puts: dict[str, bytes] = {}

        def add_all(transaction: Transaction) -> bool:
            puts.clear()
            for registration in batch:
                registration.error = None
                try:
                    if registration.add(transaction):
                        puts[registration.key] = registration.value
                except CoordinatorError as error:
                    registration.error = error
            return bool(puts)

        try:
            await self._store(gid, add_all, puts)
        except CoordinatorError as error:
            # Even a rejection may have been caused by a branch that was not stored.
            for registration in batch:
                registration.error = error
        for registration in batch:
            registration.is_done = True


def _next_batch(registrations: Iterable[_Registration]) -> Iterator[_Registration]:
    """Yield the pending registrations that fit in one write. A large one is written alone, so that its
    rejection affects no others."""
    size_bytes = 0
    for count, pending in enumerate(each for each in registrations if not each.is_done):
        size_bytes += len(pending.key) + len(pending.value)
        if count and (count == WRITE_BRANCHES_MAX or size_bytes > ACCEPTED_BYTES):
            return
        yield pending
