"""The clients of the long runs (tests/soak), tuned for runs of a minute. A fault must explain each error."""

import asyncio
import re
from contextlib import aclosing, suppress

from kvstore.client import ClientError, Compare, Permission, PermissionDenied, Put, Range, Txn
from tests.cluster_simulator.clients.plain_calls import log_in
from tests.cluster_simulator.health import ANY_MEMBER
from tests.cluster_simulator.world.loop import now_s
from tests.soak import watch_and_lock_clients as soak
from tests.soak.watch_and_lock_judge import DATA, ELECTIONS, LOCKS
from tests.support.kvstore.auth import PASSWORD

HOT_KEY = soak.DATA_KEYS[0]


class _Simulated(soak.Worker):
    expected = "$^"
    """A pattern in the errors that need no fault."""
    locks, elections = LOCKS[:2], ELECTIONS[:1]
    stays = False
    """Whether it uses only one member, from that member's zone. Its `number` says which."""
    value_sizes = (600, 600, 2000, 5000)
    is_resting = False

    def __init__(self, cluster, told, number):
        machine = cluster.machines[min(number, cluster.settings.voters - 1)] if self.stays else None
        super().__init__([machine.endpoint] if machine else cluster.endpoints, told, cluster.random.random())
        self.cluster, self.machine, self.connect = cluster, machine, cluster.client
        self.rest_s = self.random.uniform(0.5, 1.5) * cluster.settings.rest_s
        self.value_bytes = self.random.choice(self.value_sizes)
        self.timeout_s = self.random.choice((None, soak.CALL_S_MAX))
        self.options_share = self.random.choice((0, 0, 0.5))

    async def rest(self):
        self.is_resting = True
        await super().rest()
        await self.cluster.may_write.wait()
        self.is_resting = False

    def on_error(self, error, began_s):
        super().on_error(error, began_s)
        text = f"{type(error).__name__}: {error}"
        if not re.search(self.expected, text):
            failure = f"a {type(self).__name__} got {text}"
            self.cluster.health.judge(failure, began_s, [self.needs()])

    def needs(self):
        """Return whose faults explain its errors."""
        return self.machine or ANY_MEMBER

    def patience_s(self):
        return self.random.uniform(0.5, 4) if self.random.random() < 0.6 else None


class Writer(_Simulated, soak.Writer):
    pass


class LocalWriter(Writer):
    stays = True


class KeyWriter(LocalWriter):
    value_sizes = (16,)

    async def work(self, client):
        await self.write(client, HOT_KEY)


class KeyReader(LocalWriter):
    """Reads in each way that has a path of its own in the server."""

    async def work(self, client):
        if self.random.random() < 0.8:
            await self.read(client, HOT_KEY, self.random.choice((b"", b"", HOT_KEY + b"\0")))
        else:
            newest, found = self.told.revision, await client.txn(Txn().then(Range(HOT_KEY)))
            assert found.header.revision >= newest, f"a txn saw {found} after {newest} was acknowledged"


class LargeValues(LocalWriter):
    """Writes values that go into files, and needs them again: for reads, and for commands in the log."""

    value_sizes = (4000, 8000)

    async def work(self, client):
        key, other = self.random.sample(soak.DATA_KEYS, 2)
        compare = self.random.choice((None, None, Compare("VALUE", other, "!=", b"")))
        await self.write(client, key, compare=compare)
        await self.read(client, *self.random.choice(((other, b""), sorted((key, other)))))

    def needs(self):
        return ANY_MEMBER  # which may have the only intact copy


class Newcomer(_Simulated):
    """Watches a new key without a start revision, and only later writes it, maybe while the watch is down."""

    stays = True
    expected = "^HistoryCompacted"
    STEP_S = 0.5
    """The timeout of each step by which a watch begins. After four times that, it has begun or failed."""

    async def work(self, client):
        key, options = b"new/%x" % self.random.getrandbits(32), draw_watch_options(self.random)
        async with (
            self.connect(self.endpoints, connect_timeout_s=self.STEP_S) as watcher,
            aclosing(watcher.watch(key, timeout_s=self.STEP_S, **options)) as events,
            self.connect() as writer,
        ):
            first = asyncio.create_task(_first_put(events))
            try:
                await asyncio.wait([first], timeout=4 * self.STEP_S + self.random.uniform(0, 2))
                if not first.done():
                    revision = (await writer.put(key)).header.revision
                    await self._wait_for(first, f"a watch from now has missed revision {revision}")
                event = await first
                assert event.revision == revision, f"{key} was written at {revision}, but a watch got {event}"
                self.told.counts["first events of watches from now"] += 1
            finally:
                first.cancel()
                await asyncio.gather(first, return_exceptions=True)

    async def _wait_for(self, task, failure):
        while not task.done():
            began_s = now_s()
            await asyncio.wait([task], timeout=5)
            if not task.done():
                self.cluster.health.judge(failure, began_s, [self.machine])

    def needs(self):
        return ANY_MEMBER


def draw_watch_options(random):
    return {name: True for name in ("prev_kv", "tell_stale") if random.random() < 0.3}


async def _first_put(events):
    async for event in events:
        if event.kind == "PUT":
            return event


class Holder(_Simulated, soak.Holder):
    """Often renews its lease when a leader is just about to end it."""

    expected = "lease not found"

    def pause_s(self, ttl_s):
        if self.is_stopping:
            return 0
        return ttl_s + self.random.uniform(0, 1.2) if self.random.random() < 0.7 else super().pause_s(ttl_s)


class Locker(_Simulated, soak.Locker):
    expected = "^LockTimeout|^Unavailable: .*no answer within"


class LongLocker(Locker):
    """Holds a lock through outages, as long as it can, or dies."""

    locks = LOCKS[2:]

    async def hold(self, client, name, lock):
        await asyncio.sleep(0 if self.is_stopping else self.random.uniform(0, 8))
        if self.random.random() < 0.5:
            lock.abandon()  # as if its process had been killed


class Candidate(_Simulated, soak.Candidate):
    async def work(self, client):
        self.endpoints = [each.endpoint for each in self.cluster.health.voters]  # it calls one of them
        self.expected = _Simulated.expected
        await super().work(client)

    def patience_s(self):
        # It is also the deadline of its write, which may first change the members.
        return 1 + (super().patience_s() or soak.Guard.patience_s(self))

    async def wait_for_turn(self, rpc, *arguments):
        rpc.token = await log_in(self.cluster, rpc.endpoint)
        self.expected = "DEADLINE_EXCEEDED"  # it gives up waiting
        turn = await super().wait_for_turn(rpc, *arguments)
        self.expected = "election: not leader"  # it lets its lease expire
        return turn


class Guest(_Simulated):
    """A user who may use one key for a while, and nothing else. Its member need not be the one that has
    changed its permissions."""

    _has_account = False

    async def work(self, root):
        if not self._has_account:
            await self._create_account(root.auth)
        # A new key each time, since a change of unknown outcome may still take effect.
        key = DATA + b"guest/%x" % self.random.getrandbits(32)
        async with self.connect(user="guest") as guest:
            await root.auth.role_grant_permission("guests", Permission("readwrite", key))
            await self.write(guest, key)
            await self._check_denied(guest.get_prefix(DATA))
            racing = asyncio.create_task(self._write_until_denied(guest, key))
            try:
                await asyncio.sleep(self.random.uniform(0, 0.5))
                await root.auth.role_revoke_permission("guests", key)
                last = await root.get(key)
                await self._check_denied(guest.get(key))
                await self._check_denied(guest.put(key))
                await self._check_denied(
                    guest.txn(Txn().when(Compare("MOD", key, "=", 0)).otherwise(Put(key)))
                )
            finally:
                racing.cancel()
                await asyncio.wait([racing])
        assert await root.get(key) == last, f"{key} has changed after the permission was revoked"
        await asyncio.sleep(self.random.uniform(0, 2))

    async def _create_account(self, auth):
        steps = (auth.user_add, "guest", PASSWORD), (auth.role_add, "guests")
        for step, *arguments in (*steps, (auth.user_grant_role, "guest", "guests")):
            try:
                await step(*arguments)
            except ClientError as error:
                if "already exists" not in str(error):
                    raise
        self._has_account = True

    async def _write_until_denied(self, guest, key):
        with suppress(ClientError):
            while True:
                await self.write(guest, key)

    async def _check_denied(self, call):
        with suppress(PermissionDenied):
            raise AssertionError(f"a user without the permission got {await call}")
        self.told.counts["calls denied"] += 1


WORKERS = {
    "writer": (Writer,),
    "writers": (LocalWriter,) * 3 + (Writer,),
    "readers": (KeyWriter, *[KeyReader] * 9),  # most are at the last voter
    "new watches": (Newcomer,) * 3,
    "large values": (LargeValues,) * 3,
    "leases": (Holder,) * 3,
    "locks": (Locker,) * 3,
    "long locks": (LongLocker,) * 3,
    "lock services": (Candidate,) * 3,
    "restricted user": (Guest,),
}
