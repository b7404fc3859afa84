"""Puts transactions directly into a store."""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import Any, cast

from coordinator.attention.causes import Cause, Kind
from coordinator.attention.detection import FAILURE_THRESHOLD_MS, Attention
from coordinator.participants.reports import Participant
from coordinator.storage import keys
from coordinator.storage.kv import Item, Write
from coordinator.storage.records import Stored
from coordinator.testing.cluster import Disk
from coordinator.transaction import Call, CallKey, Status, Transaction

NOW = 100_000


class KV:
    """Counts the keys that are read."""

    def __init__(self) -> None:
        self.disk = Disk()
        self.read = 0

    async def get(self, key: str) -> Item | None:
        self.read += 1
        return self.disk.items.get(key)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        names = sorted(key for key in self.disk.items if start <= key < end)
        found = (names[::-1] if backwards else names)[: limit or None]
        self.read += len(found)
        return [self.disk.items[key] for key in found]


def stored(transactions: list[Transaction], *, is_model_index_complete: bool = True) -> KV:
    kv = KV()
    for transaction in transactions:
        kv.disk.write(Stored(transaction).update())
    kv.disk.write(Write(puts={keys.MODELS: keys.MODELS_COMPLETE if is_model_index_complete else b"6"}))
    return kv


def one(
    number: int, model: str, status: Status, tags: tuple[str, ...] = (), failures: int = 0
) -> Transaction:
    """Several transactions are created in each millisecond."""
    calls = {CallKey("01", "action"): Call(failures=failures)}
    return Transaction(f"g{number}", model, status, 0, NOW + number // 3, calls=calls, tags=tags)


def why(transaction: Transaction) -> str:
    """Say why a transaction needs attention. Each fifth one waits for a participant that fails."""
    is_held_up = transaction.gid.endswith(("0", "5")) and not transaction.status.is_final
    return transaction.attention() or "it waits" * is_held_up


@asynccontextmanager
async def knowing_attention(kv: KV, unfinished: Collection[str]) -> AsyncIterator[Attention]:
    """Provide the index of transactions that need attention, with those that wait."""
    attention = Attention(
        kv,
        cast(Any, unfinished),
        lambda: FAILURE_THRESHOLD_MS + 1,
        why,
        lambda _: Cause("any", Kind.ERROR, 0),
    )
    await attention.load()
    attention.receive_participants([Participant("http://a/", False, 0, 1, 9, 9, "it fails", 1, NOW)])
    task = asyncio.create_task(attention.run())
    await asyncio.sleep(10)
    yield attention
    task.cancel()
