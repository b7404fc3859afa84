"""Clients that put load on a cluster and record each call and its answer."""

import asyncio
import random
import time
from collections.abc import Sequence

from kvstore.checking.history import (
    Compare,
    Delete,
    History,
    Operation,
    Put,
    Range,
    RangeResult,
    Request,
    Txn,
    TxnResult,
)
from kvstore.key_ranges import prefix_range
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import HANG_S, LocalCluster, wait_until
from tests.support.cluster.operations import perform

PAUSE_S = 0.004
"""The pause between two calls of one client. It limits a history to a few thousand calls, and leaves
processor time for the members."""
AFTER_ERROR_S = 0.05

KEY_PREFIX = b"key-"

BULK_KEYS = 400
BULK_PUTS = 6
BULK_BYTES = 2000
BULK_SHARE = 0.3
"""The share of transactions that fill logs and states, among all requests."""


class Workload:
    """`clients` loops that each make one call after the other on `keys` keys. After an error, a client
    asks another member.

    The calls are puts (some with prev_kv), deletes, compare-and-swaps on the last known value, puts of
    two keys in one transaction, and linearizable reads of a key, a range or all these keys. The same seed
    gives the same requests as long as the answers are the same.
    """

    moves_on: bool = True
    """Whether a client asks the next member after an error. If not, it stays with its first member."""

    def __init__(
        self,
        cluster: LocalCluster,
        *,
        clients: int = 6,
        keys: int = 8,
        seed: int = 1,
        timeout_s: float = 3.0,
        members: Sequence[int] | None = None,
        history: History | None = None,
    ) -> None:
        """`history`: an empty history that knows what the store contained before."""
        self.history = history if history is not None else History()
        self.acknowledged = 0
        """The number of writes acknowledged so far."""
        self._cluster = cluster
        self._clients = clients
        self._keys = [KEY_PREFIX + b"%d" % i for i in range(keys)]
        self._seed = seed
        self._timeout_s = timeout_s
        self._members = list(members) if members is not None else list(range(len(cluster.members)))
        self._next_process = clients
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    async def __aenter__(self) -> Workload:
        self._tasks = [asyncio.create_task(self._run(i)) for i in range(self._clients)]
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def use(self, members: Sequence[int]) -> None:
        """Let the clients ask these members from their next call on."""
        self._members = list(members)

    async def stop(self) -> None:
        """Let each client finish its call. Raises the exception of a client that failed."""
        self._stopping = True
        tasks, self._tasks = self._tasks, []
        await asyncio.gather(*tasks)

    async def wait_acknowledged(self, more: int, timeout_s: float = HANG_S) -> None:
        """Return when `more` writes have been acknowledged that began after this call."""
        now_ns = time.monotonic_ns()
        start = len(self.history.operations)

        async def enough() -> bool:
            self._raise_failed()
            return more <= sum(
                _is_plain(operation) and operation.call_ns >= now_ns and operation.is_applied_write
                for operation in self.history.operations[start:]
            )

        await wait_until(enough, f"{more} more writes acknowledged", timeout_s)

    async def read(self, rpc: Rpc, member: int) -> None:
        """Read everything in one linearizable call on the caller's channel, as a new client."""
        process, self._next_process = self._next_process, self._next_process + 1
        await self._call(rpc, member, process, Range(b"\0", b"\0"), {})

    async def write(self, rpc: Rpc, member: int, *, size: int = 0) -> None:
        """Put a value of at least `size` bytes on the caller's channel, as a new client."""
        process, self._next_process = self._next_process, self._next_process + 1
        # Random bytes, because the store compresses other values.
        value = b"value-of-client-%d" % process + random.Random(process).randbytes(size)
        await self._call(rpc, member, process, Put(self._keys[process % len(self._keys)], value), {})

    def _raise_failed(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()

    async def _run(self, number: int) -> None:
        rng = random.Random(self._seed * 1_000 + number)
        rpcs: dict[int, Rpc] = {}
        at = number
        process = number
        seen: dict[bytes, bytes] = {}
        try:
            while not self._stopping:
                member = self._members[at % len(self._members)]
                if member not in rpcs:
                    rpcs[member] = Rpc(self._cluster.members[member].endpoint)
                # Do not call a member that is down: the time to check a history grows exponentially with
                # the number of unknown outcomes.
                if not await rpcs[member].is_connected(AFTER_ERROR_S):
                    at += self.moves_on
                    continue
                request = self._make_request(rng, seen)
                operation = await self._call(rpcs[member], member, process, request, seen)
                if _is_plain(operation):
                    await asyncio.sleep(PAUSE_S)
                    continue
                at += self.moves_on
                if operation.return_ns is None:
                    process, self._next_process = self._next_process, self._next_process + 1
                await asyncio.sleep(AFTER_ERROR_S)
        finally:
            for rpc in rpcs.values():
                await rpc.close()

    def _make_request(self, rng: random.Random, seen: dict[bytes, bytes]) -> Request:
        key = rng.choice(self._keys)
        value = b"value-%016x" % rng.getrandbits(64)
        dice = rng.random()
        if dice < 0.35:
            return Put(key, value, prev_kv=dice < 0.1)
        if dice < 0.45:
            return Delete(key, prev_kv=dice < 0.4)
        if dice < 0.65:
            old = seen.get(key)
            compare = Compare(key, "create", 0) if old is None else Compare(key, "value", old)
            return Txn((compare,), (Put(key, value),), (Range(key),))
        if dice < 0.7:
            other = rng.choice([one for one in self._keys if one != key])
            return Txn((), (Put(key, value), Put(other, value + b"'")))
        if dice < 0.75:
            return Range(*prefix_range(KEY_PREFIX))
        if dice < 0.8:
            return Range(*sorted(rng.sample(self._keys, 2)))
        return Range(key)

    async def _call(
        self, rpc: Rpc, member: int, process: int, request: Request, seen: dict[bytes, bytes]
    ) -> Operation:
        operation = Operation(
            len(self.history.operations),
            process,
            self._cluster.members[member].name,
            request,
            time.monotonic_ns(),
        )
        self.history.operations.append(operation)
        await perform(rpc, operation, self._timeout_s)
        if _is_plain(operation) and operation.is_applied_write:
            self.acknowledged += 1
        _remember(seen, operation)
        return operation


class BulkyLoad(Workload):
    """The usual clients, plus larger writes. Members with small logs then shorten them all the time, flush
    their states, and need snapshots when they return."""

    def _make_request(self, rng: random.Random, seen: dict[bytes, bytes]) -> Request:
        if rng.random() >= BULK_SHARE:
            return super()._make_request(rng, seen)
        start = rng.randrange(BULK_KEYS)
        value = (b"%016x" % rng.getrandbits(64)).ljust(BULK_BYTES, b".")
        return Txn(
            (),
            tuple(
                Put(b"bulk-%03d" % ((start + number) % BULK_KEYS), value + b"%d" % number)
                for number in range(BULK_PUTS)
            ),
        )


def _is_plain(operation: Operation) -> bool:
    """Whether the call succeeded without any error."""
    return operation.outcome == "ok" and not operation.error


def _remember(seen: dict[bytes, bytes], operation: Operation) -> None:
    request, result = operation.request, operation.result
    if isinstance(request, Put) and result is not None:
        seen[request.key] = request.value
    elif isinstance(request, Range) and isinstance(result, RangeResult):
        seen.pop(request.key, None)
        seen.update((kv.key, kv.value) for kv in result.kvs)
    elif isinstance(request, Txn) and isinstance(result, TxnResult):
        branch = request.success if result.succeeded else request.failure
        for op, part in zip(branch, result.results, strict=True):
            _remember(seen, Operation(0, 0, "", op, 0, result=part))
