"""Fills a cluster with finished transactions and tombstones (the ids of purged transactions).

Running a million transactions would take an hour, so the records are built with the coordinator's own
functions and written directly through the store's API.
"""

import asyncio
import sys
import time
from collections.abc import Iterator
from functools import partial
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, NamedTuple

import aiohttp
import grpc.aio
import uvloop

from bench.application import Load
from bench.transaction_systems import Coordinators
from coordinator.storage import encoding, packing, tombstones
from coordinator.storage.records import Stored
from coordinator.transaction import Attempt, Branch, Call, CallKey, CallStatus, Result, Status, Transaction
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.server.requests.reserved import REPAIR_KEY
from kvstore.storage.leveldb import TABLE_SUFFIX
from tests.support.cluster.cluster import HANG_S, ClusterError, patiently

FINISHED_SPAN_MS = 12 * 3_600_000
"""The finished transactions are spread over this time, so that none is removed during a measurement."""
DAY_MS = 86_400_000
PUTS = 128
"""Puts per txn, which is the store's default limit."""
TXNS_IN_FLIGHT = 8
SETTLED_S = 5


class Age(NamedTuple):
    finished: int
    remembered: int


def finished_saga(gid: str, unix_ms: int) -> tuple[Transaction, list[Attempt]]:
    """Return a saga of two steps that has succeeded, and its timeline."""
    urls = {"compensate": "http://127.0.0.1:8000/undo", "action": "http://127.0.0.1:8000/do"}
    saga = Transaction(gid, "saga", Status.SUCCEED, 0, unix_ms, attempts=2, digest=_hex(gid))
    saga.updated_unix_ms = saga.finished_unix_ms = saga.finished_steady_ms = unix_ms + 4
    timeline = []
    for number, branch_id in enumerate(("01", "02"), 1):
        saga.branches.append(Branch(branch_id, urls, "{}"))
        call = Call(CallStatus.SUCCEED, 1, number, last_result=Result.DONE, ended_unix_ms=unix_ms + number)
        saga.calls[CallKey(branch_id, "action")] = call
        timeline.append(Attempt(number, branch_id, "action", "n1", 1, unix_ms + number, 1, Result.DONE, 200))
    return saga, timeline


def finished_id(number: int) -> str:
    return _hex(f"finished {number}")


def remembered_id(number: int) -> str:
    return _hex(f"remembered {number}")


def _hex(text: str) -> str:
    return blake2b(text.encode(), digest_size=12).hexdigest()


def aged_records(age: Age, now_ms: int) -> Iterator[tuple[str, bytes]]:
    """Yield the key and value of each record in a store of this age."""
    return chain(tombstones.filled(_segments(age.remembered, now_ms)), _finished(age.finished, now_ms))


def _finished(count: int, now_ms: int) -> Iterator[tuple[str, bytes]]:
    for number in range(count):
        saga, timeline = finished_saga(
            finished_id(number), now_ms - FINISHED_SPAN_MS * (count - number) // count
        )
        yield from packing.packed(saga.gid, Stored(saga).update(timeline).puts).items()


def _segments(count: int, now_ms: int) -> Iterator[tuple[dict[str, bytes], int]]:
    for first in range(0, count, tombstones.SEGMENT_IDS_MAX):
        forget_ms = now_ms + DAY_MS + 6 * DAY_MS * first // count
        saga, segment = finished_saga("", forget_ms - 8 * DAY_MS)[0], {}
        for number in range(first, min(first + tombstones.SEGMENT_IDS_MAX, count)):
            saga.gid = remembered_id(number)
            saga.digest = _hex(saga.gid)
            saga.created_unix_ms, saga.finished_unix_ms = saga.created_unix_ms + 1, saga.finished_unix_ms + 1
            segment[saga.gid] = encoding.encode_tombstone(saga, "")
        yield segment, forget_ms


class AgedCoordinators(Coordinators):
    """Nodes whose store is filled before they are measured."""

    def __init__(self, *args: Any, target: str, age: Age) -> None:
        super().__init__(*args, target=target)
        self._age = age
        self.version += f", with {age.finished:,} finished sagas and {age.remembered:,} remembered ids"

    def open(self) -> None:
        super().open()
        self._warm_up(Load("saga", 1, 1, 1))  # the coordinator records its format, and checks its indexes
        uvloop.run(self._fill())
        self._settle()
        asyncio.run(self._check())

    async def _fill(self) -> None:
        records = aged_records(self._age, time.time_ns() // 1_000_000)
        endpoint = self._cluster.members[await self._cluster.leader()].endpoint
        written = 0

        async def put_all(txn: Any) -> None:
            nonlocal written
            while batch := [*islice(records, PUTS)]:
                request = TxnRequest()
                for key, value in batch:
                    put = request.success.add().request_put
                    put.key, put.value = key.encode(), value
                send = partial(
                    txn, request.SerializeToString(), metadata=[(REPAIR_KEY, "true")], timeout=HANG_S
                )
                await patiently(send, "a put of old records")
                written += len(batch)
                if written % (2000 * PUTS) == 0:
                    print(f"{self.name}: {written:,} keys stored", file=sys.stderr)

        async with grpc.aio.insecure_channel(endpoint) as channel:
            txn = channel.unary_unary("/etcdserverpb.KV/Txn", None, None)  # bytes in, bytes out
            await asyncio.gather(*(put_all(txn) for _ in range(TXNS_IN_FLIGHT)))

    def _settle(self) -> None:
        """Wait until LevelDB has compacted the new records, so that compaction is not measured."""
        before = None
        while (tables := {*self._cluster.directory.glob(f"*/state/*/*{TABLE_SUFFIX}")}) != before:
            before = tables
            time.sleep(SETTLED_S)

    async def _check(self) -> None:
        """Raise ClusterError unless the coordinator can read the generated records."""
        async with aiohttp.ClientSession() as session:
            for gid in (finished_id(0), remembered_id(0)):
                async with session.get(f"{self._cluster.urls[0]}/v1/transactions/{gid}") as response:
                    if (await response.json()).get("status") != Status.SUCCEED:
                        raise ClusterError(f"{self.name} cannot read {gid}: {await response.text()}")
