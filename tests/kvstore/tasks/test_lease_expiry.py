"""Leases never end early, whatever happens to the leader; and in the end they end.

A simulation, without real time: members with clocks of their own lead one after the other, pause, and wake up
as deposed leaders whose commands still reach the log.
"""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from kvstore.commands import CommandKind, encode_command
from kvstore.lock_leases import LOCK_LEASES
from kvstore.mvcc.leases import ADVANCE_MS_MAX, Lease
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant, Leases, LeaseTime
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.server import ApiContext
from kvstore.store import Store
from kvstore.tasks.lease_expiry import BATCH_LEASES_MAX, LeaseExpiry, Stopwatch
from raft import RaftError
from tests.kvstore.transfer import install
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalReplica
from tests.support.seeds import SEEDS_MAX


class Member:
    """Does what LeaseExpiry does, but what it proposes may arrive late."""

    def __init__(self, offset_s: float) -> None:
        self.now_s = offset_s
        """Its own clock, which may stand still."""
        self.stopwatch = Stopwatch()

    def proposals(self, store: Store) -> list[LeaseCommand]:
        clock_ms = store.leases.clock_ms
        elapsed_ms = self.stopwatch.elapsed_ms(clock_ms, self.now_s)
        proposals = [LeaseCommand(expire=Leases(ids=store.leases.expired(3)))]
        if elapsed_ms:
            proposals.append(LeaseCommand(time=LeaseTime(from_ms=clock_ms, to_ms=clock_ms + elapsed_ms)))
        return proposals


class Run:
    def __init__(self, store: Store, seed: int) -> None:
        self.random = random.Random(seed)
        self.store = store
        self.now_s = 0.0
        self.members = [Member(self.random.uniform(0, 1e6)) for _ in range(3)]
        self.leader = self.members[0]
        self.late: list[LeaseCommand] = []
        """Proposed, and not in the log yet."""
        self.renewed_s: dict[int, float] = {}
        self.ttl_s = {i: self.random.randint(1, 6) for i in range(1, 6)}

    def apply(self, command: LeaseCommand) -> Any:
        [result] = fill(self.store, command)
        self.check()
        return result

    def check(self) -> None:
        for lease_id, renewed_s in list(self.renewed_s.items()):
            if self.store.leases.get(lease_id) is None:
                lived_s = self.now_s - renewed_s
                assert lived_s >= self.ttl_s[lease_id] - 1e-6, f"lease {lease_id} ended after {lived_s} s"
                del self.renewed_s[lease_id]

    def pass_time(self, seconds: float) -> None:
        self.now_s += seconds
        for member in self.members:
            if self.random.random() < 0.9:  # otherwise its clock stands still
                member.now_s += seconds

    def step(self) -> None:
        self.pass_time(self.random.choice((0.01, 0.1, 0.5, 0.5, 0.5, 3.0 * self.random.random())))
        if self.random.random() < 0.1:
            self.leader = self.random.choice(self.members)
        for member in self.members:
            if member is self.leader or self.random.random() < 0.3:  # the others only think that they lead
                self.late += member.proposals(self.store)
        self.random.shuffle(self.late)
        lease_id = self.random.choice(list(self.ttl_s))
        if self.random.random() < 0.4:
            self.begin_anew(lease_id)
        while self.late and self.random.random() < 0.7:
            self.apply(self.late.pop())

    def begin_anew(self, lease_id: int) -> None:
        if self.store.leases.get(lease_id) is None:
            self.apply(LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=self.ttl_s[lease_id])))
        else:
            self.apply(LeaseCommand(renew=Leases(ids=[lease_id])))
        self.renewed_s[lease_id] = self.now_s


def simulate(path: Path, seed: int) -> None:
    """Raises AssertionError if a lease ends early, or never."""
    store = Store(str(path))
    try:
        run = Run(store, seed)
        for _ in range(120):
            run.step()
        steps = 0
        while store.leases:
            run.pass_time(ADVANCE_MS_MAX / 1000)
            for command in run.leader.proposals(store):
                run.apply(command)
            steps += 1
            assert steps < 100
    finally:
        store.close()


@pytest.mark.parametrize("seed", range(4))
def test_no_lease_ends_early_and_all_end(tmp_path: Path, seed: int) -> None:
    simulate(tmp_path, seed)


PLANTS: dict[str, tuple[str, Any]] = {
    "a deposed leader revokes": ("is_expired", lambda lease, clock_ms: True),
    "a lease ends early": (
        "started",
        classmethod(lambda cls, ttl_s, clock_ms: cls(ttl_s, clock_ms + ttl_s * 300)),
    ),
    "no lease ends": ("is_expired", lambda lease, clock_ms: False),
}


@pytest.mark.parametrize("name", PLANTS)
def test_planted_bugs_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(Lease, *PLANTS[name])
    with pytest.raises(AssertionError):
        for seed in range(SEEDS_MAX):
            simulate(tmp_path / str(seed), seed)


def test_time_that_nobody_saw_does_not_count() -> None:
    stopwatch = Stopwatch()
    assert stopwatch.elapsed_ms(0, 100.0) == 0, "nobody knows for how long the clock has shown this"
    assert stopwatch.elapsed_ms(0, 100.25) == 250
    assert stopwatch.elapsed_ms(0, 130.0) == ADVANCE_MS_MAX, "after a pause"
    assert stopwatch.elapsed_ms(0, 99.0) == 0, "a clock that went back"
    assert stopwatch.elapsed_ms(600, 130.0) == 0


class Clocked:
    """A store with one lease of a second, and what runs on its member."""

    def __init__(self, path: Path) -> None:
        self.store = Store(str(path))
        self.replica = LocalReplica(self.store)
        self.now_s = 0.0
        self._alarms: asyncio.Queue[asyncio.Event] = asyncio.Queue()
        self.expiry = LeaseExpiry(
            ApiContext(self.store, self.replica), now_s=lambda: self.now_s, sleep=self._sleep
        )
        fill(self.store, LeaseCommand(grant=LeaseGrant(id=1, ttl_s=1)))

    async def _sleep(self, seconds: float) -> None:
        self._alarms.put_nowait(alarm := asyncio.Event())
        await alarm.wait()

    async def tick(self) -> None:
        """Wake the running task after half a second, and wait until it sleeps again."""
        alarm = await self._alarms.get()
        self.now_s += 0.5
        alarm.set()
        self._alarms.put_nowait(await asyncio.wait_for(self._alarms.get(), 30))

    async def half_seconds(self, count: int) -> None:
        """After each tick, wait for the revocations too."""
        for _ in range(count):
            await self.tick()
            for _ in range(1000):  # no thread or timer takes part
                if self.replica.leader != self.replica.node_id or not self.store.leases.expired(1):
                    break
                await asyncio.sleep(0)


@pytest.fixture
async def clocked(tmp_path: Path) -> AsyncIterator[Clocked]:
    clocked = Clocked(tmp_path)
    running = asyncio.create_task(clocked.expiry.run())
    yield clocked
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    clocked.store.close()


def replace_revocations(
    clocked: Clocked, monkeypatch: pytest.MonkeyPatch, instead: Callable[[Sequence[int]], Awaitable[None]]
) -> None:
    """Call `instead` with the ids of each command that revokes expired leases."""
    propose = clocked.replica.propose

    async def divert(command: bytes, *, timeout_s: float) -> None:
        ids = list(LeaseCommand.FromString(command[1:]).expire.ids)
        await (instead(ids) if ids else propose(command, timeout_s=timeout_s))

    monkeypatch.setattr(clocked.replica, "propose", divert)


async def test_only_a_leader_lets_time_pass(clocked: Clocked) -> None:
    clocked.replica.command_kinds = (CommandKind.LEASE,)
    clocked.replica.leader = 0
    await clocked.half_seconds(9)
    assert clocked.store.leases.clock_ms == 0
    clocked.replica.leader = clocked.replica.node_id
    await clocked.half_seconds(4)
    assert clocked.store.leases.clock_ms == 1500, "the time before it led does not count"
    await clocked.half_seconds(1)
    assert not clocked.store.leases
    index = clocked.store.applied_index
    await clocked.half_seconds(9)
    assert clocked.store.applied_index == index, "without leases nothing is written"


async def test_a_leader_that_is_deposed_meanwhile_ends_no_more_leases(
    clocked: Clocked, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its leases may stay as they are: a snapshot has replaced them, and others know what became of them."""
    clocked.replica.command_kinds = (CommandKind.LEASE,)
    await clocked.half_seconds(4)
    proposed = []

    async def be_deposed(ids: Sequence[int]) -> None:
        proposed.append(ids)
        assert len(proposed) < 9
        clocked.replica.leader = 0

    replace_revocations(clocked, monkeypatch, be_deposed)
    await clocked.half_seconds(9)
    assert proposed == [[1]]


async def test_the_clock_goes_on_during_a_round_and_a_failed_round_is_repeated(
    clocked: Clocked, monkeypatch: pytest.MonkeyPatch
) -> None:
    clocked.replica.command_kinds = (CommandKind.LEASE,)
    await clocked.half_seconds(4)
    timed_out = asyncio.Event()

    async def hang(ids: Sequence[int]) -> None:
        await timed_out.wait()
        raise RaftError("timed out")

    replace_revocations(clocked, monkeypatch, hang)
    for _ in range(3):
        await clocked.tick()
    assert clocked.store.leases.clock_ms == 3000 and clocked.store.leases
    monkeypatch.undo()
    timed_out.set()
    await clocked.half_seconds(1)
    assert not clocked.store.leases


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("commit_s", "command_s", "windows"),
    [
        (0.001, 0.002, [1] * 47),
        (0.150, 0.002, [1, 2, 4, 8, 16, 16]),
        (0.150, 0.300, [1] * 47),
        (0.150, 0.030, [1, 2, *[4, 2] * 7, 2]),
    ],
    ids=["one machine", "distant", "distant, with many keys", "distant, with some keys"],
)
async def test_a_round_of_revocations_grows_only_while_it_is_mostly_idle(
    clocked: Clocked, monkeypatch: pytest.MonkeyPatch, commit_s: float, command_s: float, windows: list[int]
) -> None:
    ids = range(2, 47 * BATCH_LEASES_MAX + 1)
    fill(clocked.store, *(LeaseCommand(grant=LeaseGrant(id=each, ttl_s=1)) for each in ids))
    clocked.replica.command_kinds = (CommandKind.LEASE,)
    await clocked.half_seconds(4)
    propose, rounds = clocked.replica.propose, Counter()

    async def take_time(command: bytes, *, timeout_s: float) -> None:
        began_s = clocked.now_s
        rounds[began_s] += LeaseCommand.FromString(command[1:]).HasField("expire")
        await asyncio.sleep(0)  # the others of this round begin
        clocked.now_s = began_s + commit_s + rounds[began_s] * command_s
        await propose(command, timeout_s=timeout_s)

    monkeypatch.setattr(clocked.replica, "propose", take_time)
    await clocked.half_seconds(1)
    assert list(rounds.values()) == [0, *windows] and not clocked.store.leases


LOCK = LOCK_LEASES.start
SERVICE = 7


@pytest.mark.parametrize(
    ("quiet_s", "ended"), [(59.0, []), (60.0, []), (60.5, [LOCK]), (99.0, [LOCK]), (9999.0, [LOCK, LOCK + 1])]
)
async def test_after_an_outage_a_new_leader_ends_the_locks_whose_clients_have_given_up(
    clocked: Clocked, quiet_s: float, ended: list[int]
) -> None:
    """And no other lease: that of a service, or one that has come in its own term."""
    store, replica = clocked.store, clocked.replica
    leases = {LOCK: 60, LOCK + 1: 100, SERVICE: 60}
    for lease_id, ttl_s in leases.items():
        key = b"%x" % lease_id
        fill(
            store,
            LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=ttl_s)),
            PutRequest(key=key, lease=lease_id),
        )
    replica.command_kinds = (CommandKind.LEASE,)
    replica.term, replica.quiet_s = 3, quiet_s  # LocalReplica proposes in this term
    new = LOCK + 2
    for command in (LeaseCommand(grant=LeaseGrant(id=new, ttl_s=60)), LeaseCommand(renew=Leases(ids=[LOCK]))):
        await replica.propose(encode_command(CommandKind.LEASE, command.SerializeToString()), timeout_s=1)
    put = PutRequest(key=b"new", lease=new)
    await replica.propose(encode_command(CommandKind.PUT, put.SerializeToString()), timeout_s=1)
    await clocked.half_seconds(1)
    assert sorted({*leases, new} - set(store.leases.ids())) == ended
    replica.quiet_s = 9999.0
    await clocked.half_seconds(1)
    assert sorted({*leases, new} - set(store.leases.ids())) == ended, "it looks once in a term"


async def test_a_leader_of_a_term_that_is_over_ends_no_locks(
    clocked: Clocked, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was paused with the votes for it. Meanwhile another member led, and renewed leases. This one learns
    of that by a snapshot, before its read barrier ends."""
    store, replica = clocked.store, clocked.replica
    fill(other, LeaseCommand(grant=LeaseGrant(id=LOCK, ttl_s=60)), PutRequest(key=b"lock", lease=LOCK))

    async def catch_up(*, timeout_s: float) -> None:
        replica.term += 1
        install(store, other)

    monkeypatch.setattr(replica, "read_barrier", catch_up)
    replica.command_kinds = (CommandKind.LEASE,)
    replica.quiet_s = 99.0
    await clocked.half_seconds(1)
    assert LOCK in store.leases.ids()


async def test_leases_of_a_backup_expire_although_a_member_has_published_nothing(clocked: Clocked) -> None:
    await clocked.half_seconds(9)
    assert clocked.replica.command_kinds == (CommandKind.LEASE,) and not clocked.store.leases
