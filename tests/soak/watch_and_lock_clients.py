"""Clients that write, watch, hold leases and take locks, and note what they were told.

All of them run in one process, so their times come from one monotonic clock. tests.soak.watch_and_lock_judge
compares their notes with what happened.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, Final

import grpc.aio

from kvstore.checking.changes import Change
from kvstore.client import (
    Client,
    ClientError,
    Compare,
    HistoryCompacted,
    KeyValue,
    Lock,
    OutcomeUnknown,
    PolicyUnmet,
    Put,
    RequestRefused,
    Txn,
    Unavailable,
    WatchEvent,
)
from kvstore.pb import election_pb2, lock_pb2
from quorumlog_cli.history.rpc import Rpc
from tests.soak.watch_and_lock_judge import DATA, ELECTIONS, GUARDED, LEASED, LOCKS, Read, Told, Turn

DATA_KEYS: Final = tuple(DATA + b"%02d" % number for number in range(30))
CALL_S_MAX: Final = 4.0
PAUSE_S: Final = 0.03
AFTER_ERROR_S: Final = 0.1
TTLS_S: Final = (2, 3, 5)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def change_from(event: WatchEvent) -> Change:
    kv = event.kv
    if event.kind == "DELETE":
        return Change(kv.mod_revision, kv.key, None)
    return Change(kv.mod_revision, kv.key, kv.value, kv.create_revision, kv.version, kv.lease)


class Watch:
    """A watch that continues at another member now and then, and sometimes reads slowly."""

    connect: Callable[[Sequence[str]], Client] = Client
    stays: Sequence[int] = (1, 30, 300, 3000)
    """For how many revisions it may stay at a member."""
    rests = 0.001
    """The share of revisions after which it rests."""
    away_s_max = 0.0
    """How long it may be away before it continues."""

    def __init__(self, endpoints: Sequence[str], told: Told, seed: str, key: bytes, end: bytes) -> None:
        self._endpoints = endpoints
        self._told = told
        self._random = random.Random(seed)
        self.key, self.end = key, end
        self.needed = 1
        """It has everything below this revision."""
        self.changes: list[Change] = []
        self.gaps: list[range] = []
        """Revisions that were compacted before it was told of them."""

    def concerns(self, change: Change) -> bool:
        is_inside = change.key == self.key if not self.end else self.end == b"\0" or change.key < self.end
        return self.key <= change.key and is_inside and not any(change.revision in gap for gap in self.gaps)

    def take(self, revision: int) -> list[Change]:
        """Return the changes up to `revision`, and forget them."""
        taken = [change for change in self.changes if change.revision <= revision]
        del self.changes[: len(taken)]
        return taken

    async def run(self) -> None:
        while True:
            endpoints = self._random.sample(self._endpoints, len(self._endpoints))
            try:
                async with self.connect(endpoints) as client:
                    await self._read(client, self._random.choice(self.stays))
                self._told.counts["watches continued at another member"] += 1
                await asyncio.sleep(self._random.uniform(0, self.away_s_max))
            except HistoryCompacted as error:
                if error.reason:  # a value is damaged at this member, until that has repaired it
                    await asyncio.sleep(AFTER_ERROR_S)
                    continue
                if error.compact_revision <= self.needed:
                    self._told.problems.append(
                        f"a watch from {self.needed} is refused because of {error.compact_revision}"
                    )
                self.gaps.append(range(self.needed, error.compact_revision))
                self.needed = error.compact_revision
                self._told.counts["watches that a compaction overtook"] += 1
            except Unavailable:
                await asyncio.sleep(AFTER_ERROR_S)

    async def _read(self, client: Client, revisions: int) -> None:
        """Take the changes of so many revisions."""
        async with aclosing(self._events(client)) as events:
            async for event in events:
                self._note(change_from(event))
                if event.has_more:
                    continue
                self.needed = event.revision + 1
                revisions -= 1
                if not revisions:
                    break
                if self._random.random() < self.rests:
                    await asyncio.sleep(self._random.uniform(0, 5))

    def _events(self, client: Client) -> AsyncGenerator[WatchEvent]:
        return client.watch(self.key, self.end, start_revision=self.needed)

    def _note(self, change: Change) -> None:
        self.changes.append(change)
        self._told.counts["events"] += 1
        if change.value is None and change.key.startswith((LEASED, *LOCKS, *ELECTIONS)):
            self._told.gone_s.setdefault(int(change.key.rpartition(b"/")[2], 16), _now_s())


class Worker:
    """Does one kind of work again and again, until it is told to stop."""

    connect: Callable[[Sequence[str]], Client] = Client
    rest_s = PAUSE_S
    timeout_s: float | None = CALL_S_MAX
    options_share = 0.0
    """The share of its calls that have an option, such as `prev_kv` or `limit`."""
    value_bytes = 600
    """Enough that the members shorten their small logs several times a minute, and then need snapshots."""

    def __init__(self, endpoints: Sequence[str], told: Told, seed: str) -> None:
        self.endpoints = endpoints
        self.told = told
        self.random = random.Random(seed)
        self.is_stopping = False

    async def run(self) -> None:
        async with self.connect(self.random.sample(self.endpoints, len(self.endpoints))) as client:
            while not self.is_stopping:
                began_s = _now_s()
                try:
                    await self.work(client)
                except (ClientError, grpc.aio.AioRpcError) as error:
                    self.on_error(error, began_s)
                    await asyncio.sleep(AFTER_ERROR_S)
                await self.rest()

    async def rest(self) -> None:
        await asyncio.sleep(self.rest_s)

    def draws_option(self) -> bool:
        return self.random.random() < self.options_share

    def on_error(self, error: ClientError | grpc.aio.AioRpcError, began_s: float) -> None:
        """Note that the work that began at `began_s` has failed."""
        kind = type(error).__name__ if isinstance(error, ClientError) else error.code().name
        self.told.counts[f"{type(self).__name__}: {kind}"] += 1

    async def work(self, client: Client) -> None:
        raise NotImplementedError

    async def write(
        self, client: Client, *keys: bytes, head: bytes = b"", compare: Compare | None = None
    ) -> bool:
        """Write a new value to each key in one revision. Return whether the condition was true."""
        value = head + (b"%016x" % self.random.getrandbits(64)).ljust(self.value_bytes, b".")
        txn = Txn().then(*(Put(key, value) for key in keys))
        newest = self.told.revision
        try:
            if compare is None and len(keys) == 1:
                prev_kv = self.draws_option()
                done: Any = await client.put(keys[0], value, prev_kv=prev_kv, timeout_s=self.timeout_s)
                if prev_kv:
                    self.note_previous(done.header.revision, keys[0], done.prev_kv)
            else:
                done = await client.txn(txn.when(compare) if compare else txn, timeout_s=self.timeout_s)
        except OutcomeUnknown:
            self.told.counts["writes of unknown outcome"] += 1
            raise
        except PolicyUnmet as error:
            if compare is None:
                self.told.written += (Change(error.revision, key, value) for key in keys)
            self.told.counts["writes that missed the ack policy"] += 1
            raise
        except ClientError:
            self.told.refused.add(value)
            raise
        revision = done.header.revision
        self.told.answered(revision)
        has_written: bool = compare is None or done.succeeded
        if has_written:
            if revision <= newest:
                self.told.problems.append(f"a write got revision {revision} after {newest} was acknowledged")
            self.told.written += (Change(revision, key, value) for key in keys)
            self.told.counts["writes acknowledged"] += 1
        else:
            self.told.refused.add(value)
        return has_written

    def note_previous(self, revision: int, key: bytes, previous: KeyValue | None) -> None:
        """Note what the write with this revision has replaced."""
        self.told.reads.append(Read(revision - 1, key, previous.value if previous else None))
        self.told.counts["previous values"] += 1


class Writer(Worker):
    async def work(self, client: Client) -> None:
        key, other = self.random.sample(DATA_KEYS, 2)
        dice = self.random.random()
        if dice < 0.6:
            await self.write(client, *((key, other) if dice < 0.2 else (key,)))
        elif dice < 0.8:
            prev_kv = self.draws_option()
            done = await client.delete(key, prev_kv=prev_kv, timeout_s=self.timeout_s)
            if prev_kv and done.deleted:
                self.note_previous(done.header.revision, key, next(iter(done.prev_kvs), None))
            self.told.answered(done.header.revision)
        else:
            await self.read(client, *((key, b"") if dice < 0.9 else sorted((key, other))))

    async def read(self, client: Client, key: bytes, end: bytes) -> None:
        """Read a key or a range, and note the value or the absence of each key in it."""
        newest, limit = self.told.revision, self.random.randint(1, 5) if self.draws_option() else 0
        found = await client.range(key, end, limit=limit, timeout_s=self.timeout_s)
        revision = found.header.revision
        if revision < newest:
            self.told.problems.append(f"a read saw revision {revision} after {newest} was acknowledged")
        self.told.answered(revision)
        asked = [each for each in DATA_KEYS if each == key or key < each < end]
        values, keys = {kv.key: kv.value for kv in found.kvs}, [kv.key for kv in found.kvs]
        if found.more and len(keys) == limit:
            asked = [each for each in asked if each <= keys[-1]]
        if keys != [each for each in asked if each in values] or 0 < limit < len(keys):
            self.told.problems.append(f"a read from {key!r} to {end!r} returned the keys {keys}")
        self.told.reads += (Read(revision, each, values.get(each)) for each in asked)
        self.told.counts["range reads" if end else "gets"] += 1


class Tenant(Worker):
    """Works with leases."""

    async def grant(self, client: Client, ttl_s: int) -> int:
        sent_s = _now_s()
        lease = await client.lease_grant(ttl_s, timeout_s=self.timeout_s)
        self.told.lives_until_s[lease] = sent_s + ttl_s
        self.told.counts["leases"] += 1
        return lease

    async def renew(self, client: Client, lease: int) -> bool:
        """Return whether the lease was still there."""
        sent_s = _now_s()
        left_s = await client.lease_keep_alive(lease, timeout_s=self.timeout_s)
        if left_s:
            self.told.lives_until_s[lease] = sent_s + left_s
            self.told.counts["renewals"] += 1
        else:
            self.is_gone(lease)
        return left_s > 0

    def is_gone(self, lease: int) -> None:
        """Note that a server says so."""
        self.told.gone_s.setdefault(lease, _now_s())

    def give_up(self, lease: int) -> None:
        """Note that the lease, or its only key, may go at any time from now on."""
        self.told.lives_until_s.pop(lease, None)


class Holder(Tenant):
    """Holds some keys by a lease, until it revokes or forgets it."""

    async def work(self, client: Client) -> None:
        ttl_s = self.random.choice(TTLS_S)
        lease = await self.grant(client, ttl_s)
        keys = [LEASED + b"%d/%x" % (number, lease) for number in range(self.random.randrange(1, 5))]
        try:
            await client.txn(Txn().then(*(Put(key, lease=lease) for key in keys)), timeout_s=self.timeout_s)
        except RequestRefused as error:
            if "lease not found" in str(error):
                self.is_gone(lease)
            raise
        for _ in range(self.random.randrange(5)):
            await asyncio.sleep(self.pause_s(ttl_s))
            if not await self.renew(client, lease):
                return
        if self.random.random() < 0.3:
            self.give_up(lease)
            await client.lease_revoke(lease, timeout_s=self.timeout_s)

    def pause_s(self, ttl_s: int) -> float:
        """Return how long to wait before the next renewal. That may be too long."""
        return self.random.uniform(0.1, 1.5) * ttl_s


class Guard(Tenant):
    """Writes under the protection of a lock."""

    locks, elections = LOCKS, ELECTIONS

    def patience_s(self) -> float | None:
        """Return how long to wait for a lock. By default that is as good as for ever."""
        return 600.0

    async def write_guarded(self, client: Client, name: bytes, key: bytes, token: int) -> None:
        compare = Compare("CREATE", key, "=", token)
        has_lock = await self.write(client, GUARDED + name, head=b"%d:" % token, compare=compare)
        self.told.counts["guarded writes" if has_lock else "guarded writes without effect"] += 1


class Locker(Guard):
    """Takes locks as the client library builds them."""

    async def work(self, client: Client) -> None:
        name, inside = self.random.choice(self.locks), self.told.inside
        async with client.lock(name, ttl_s=self.random.choice(TTLS_S), timeout_s=self.patience_s()) as lock:
            if name in inside:
                self.told.problems.append(f"{name!r}: {lock.token} has it, and {inside[name]} too")
            inside[name] = lock.token
            self.told.counts["locks taken"] += 1
            try:
                await self.hold(client, name, lock)
            finally:
                if inside.get(name) == lock.token:
                    del inside[name]

    async def hold(self, client: Client, name: bytes, lock: Lock) -> None:
        for _ in range(self.random.randrange(1, 5)):
            await self.write_guarded(client, name, lock.key, lock.token)
            await asyncio.sleep(self.random.uniform(0, 0.3))


class Candidate(Guard):
    """Uses the services for locks and elections. It renews its lease only until it has what it wants, like a
    process that is paused then."""

    async def work(self, client: Client) -> None:
        is_election = self.random.random() < 0.5
        name = self.random.choice(self.elections if is_election else self.locks)
        lease = await self.grant(client, max(TTLS_S))
        async with Rpc(self.random.choice(self.endpoints), timeout_s=CALL_S_MAX) as rpc:
            try:
                async with self._renewing(client, lease):
                    turn, leader = await self.wait_for_turn(rpc, name, lease, is_election)
            except grpc.aio.AioRpcError as error:
                if "session is expired" in (error.details() or ""):
                    self.is_gone(lease)
                else:
                    self.give_up(lease)  # the member may have noticed that its caller is gone
                raise
            self.told.turns.append(turn)
            self.told.counts["elections won" if is_election else "locks taken from the service"] += 1
            while self.random.random() < 0.8 and not self.is_stopping:
                await self.write_guarded(client, name, turn.key, turn.token)
                if is_election:
                    request = election_pb2.ProclaimRequest(
                        leader=leader, value=b"%x" % self.random.getrandbits(64)
                    )
                    await _ask(
                        rpc, "v3electionpb", "Election/Proclaim", request, election_pb2.ProclaimResponse
                    )
                await asyncio.sleep(self.random.uniform(0, 2))
            if self.random.random() < 0.7:
                self.give_up(lease)
                if is_election:
                    resign = election_pb2.ResignRequest(leader=leader)
                    await _ask(rpc, "v3electionpb", "Election/Resign", resign, election_pb2.ResignResponse)
                else:
                    unlock = lock_pb2.UnlockRequest(key=turn.key)
                    await _ask(rpc, "v3lockpb", "Lock/Unlock", unlock, lock_pb2.UnlockResponse)

    async def wait_for_turn(self, rpc: Rpc, name: bytes, lease: int, is_election: bool) -> tuple[Turn, Any]:
        wait_s = self.patience_s()
        if is_election:
            campaign = election_pb2.CampaignRequest(name=name, lease=lease, value=b"%x" % lease)
            won = await _ask(
                rpc, "v3electionpb", "Election/Campaign", campaign, election_pb2.CampaignResponse, wait_s
            )
            return Turn(won.header.revision, name, won.leader.key, won.leader.rev), won.leader
        request = lock_pb2.LockRequest(name=name, lease=lease)
        got = await _ask(rpc, "v3lockpb", "Lock/Lock", request, lock_pb2.LockResponse, wait_s)
        return Turn(got.header.revision, name, got.key, got.token), None

    @asynccontextmanager
    async def _renewing(self, client: Client, lease: int) -> AsyncIterator[None]:
        async def renew() -> None:
            while True:
                await asyncio.sleep(1.0)
                with suppress(ClientError):
                    await self.renew(client, lease)

        task = asyncio.create_task(renew())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


async def _ask(
    rpc: Rpc, package: str, method: str, request: Any, reply: Any, timeout_s: float | None = None
) -> Any:
    return await rpc.start(method, request, reply.FromString, timeout_s, package)
