"""Applies requests to a store directly, without a server, and looks at what it holds."""

import asyncio
import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore import accelerated
from kvstore.errors import ApiError
from kvstore.mvcc import ranges
from kvstore.mvcc.keys import (
    LATEST,
    LATEST_END,
)
from kvstore.mvcc.scans import in_slices
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from kvstore.slices import run_sliced
from kvstore.snapshots.backup import snapshot_end, snapshot_pieces
from kvstore.store import Store
from raft import Command
from tests.support.kvstore.replicas import command_of

needs_key_index = pytest.mark.skipif(
    accelerated.key_index is None, reason="the index of keys is not compiled"
)


def fill(store: Store, *requests: Any) -> list[object]:
    """Apply requests as one group of commands, and return the results."""
    first = store.applied_index + 1
    commands = [Command(first + i, 1, command_of(request)) for i, request in enumerate(requests)]
    return list(store.apply(commands, commands[-1].index))


def encode_backup(header, records, *, has_footer=False) -> bytes:
    """Return a whole backup of these records."""
    data = b"".join(snapshot_pieces(header, in_slices(records)))
    return data + snapshot_end(hashlib.sha256(data), len(data), has_footer=has_footer)


def outcome(call: Callable[[], Any]) -> Any:
    """Return the result of `call`, or the ApiError that it raises."""
    try:
        return call()
    except ApiError as error:
        return error


def everything(**fields: Any) -> RangeRequest:
    return RangeRequest(key=b"\x00", range_end=b"\x00", **fields)


async def ask(store: Store, request: RangeRequest) -> RangeResponse:
    response = RangeResponse()
    await run_sliced(ranges.fill_response(response, await store.range(request)))
    return response


DEADLINE_S = 300


def compact_request(revision: int) -> CompactionRequest:
    return CompactionRequest(revision=revision)


def write_history(store: Store, keys: int = 40, rounds: int = 10) -> int:
    """Write every key in each round, delete a quarter in between; return a revision in the last round."""
    for each in range(rounds):
        requests: list[Any] = [PutRequest(key=b"%05d" % i, value=b"%d" % each) for i in range(keys)]
        fill(store, *requests, DeleteRangeRequest(key=b"%05d" % 0, range_end=b"%05d" % (keys // 4)))
    return store.revision - keys // 2


async def until(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s
        await asyncio.sleep(0.01)


async def until_merged(store: Store) -> None:
    """Wait until the sweep has ended, and LevelDB has compacted the ranges that it has filled."""
    work = store._sweeper
    await until(lambda: work._is_done() and not work._is_merging and not work._backlog.has_full)


async def until_swept(store: Store) -> None:
    async with asyncio.timeout(DEADLINE_S):
        await store.wait_swept(store.compact_revision)


KEYS = 5_000


def filled(store: Store, keys: int = KEYS) -> None:
    """Put so many keys, all of which DELETE_ALL deletes."""
    for first in range(0, keys, 1000):
        fill(store, *(PutRequest(key=b"k%06d" % i, value=b"v") for i in range(first, first + 1000)))


def begin(store: Store, *requests: Any) -> Any:
    """Begin to apply requests, in slices. The result runs one with each `next`."""
    first = store.applied_index + 1
    commands = [Command(first + i, 1, command_of(request)) for i, request in enumerate(requests)]
    return store.apply_sliced(commands, commands[-1].index)


DELETE_ALL = DeleteRangeRequest(key=b"k", range_end=b"l")
DELETE_ALL_IN_TXN = TxnRequest(success=[RequestOp(request_delete_range=DELETE_ALL)])


def stored_keys(store: Store) -> int:
    """Return how many newest versions lie in LevelDB, deleted or not."""
    return sum(1 for _ in store._db.iterator(start=LATEST, stop=LATEST_END, include_value=False))


def write_deferred(store: Store) -> None:
    """Write all key tombstones of deferred deletes."""
    while written_revision(store) < store.revision:
        assert not store.sweep_slice().removed


class Batches:
    """Counts what goes into each batch of a LevelDB."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self.sizes: list[int] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def write_batch(self) -> Any:
        return Batch(self._db.write_batch(), self.sizes)


class Batch:
    def __init__(self, batch: Any, sizes: list[int]) -> None:
        self._batch, self._sizes, self._size = batch, sizes, 0

    def put(self, *record: bytes) -> None:
        self._size += 1
        self._batch.put(*record)

    def delete(self, record: bytes) -> None:
        self._size += 1
        self._batch.delete(record)

    def clear(self) -> None:
        self._batch.clear()

    def write(self) -> None:
        self._sizes.append(self._size)
        self._size = 0
        self._batch.write()


def sweep_all(store: Store) -> None:
    """Do all of the background work."""
    while not store.is_swept or store._range_tombstones:
        store.sweep_slice()


def put(index: int, key: bytes = b"k", value: bytes = b"v") -> Command:
    return Command(index, 1, command_of(PutRequest(key=key, value=value)))


def state_with_one_put(directory: Path) -> str:
    """Return the path of a closed store that has applied one put."""
    path = str(directory / "state")
    store = Store(path)
    store.apply([put(1)], 1)
    store.close()
    return path


def written_revision(store: Store) -> int:
    """Return the revision up to which all events are written. Those of deferred deletes follow later."""
    unwritten = (each.revision - 1 for each in store._range_tombstones if each.is_unwritten)
    return next(unwritten, store.revision)
