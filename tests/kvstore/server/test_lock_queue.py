"""Many want the same lock, give up, or lose their lease: one at a time has it, and nobody waits for ever."""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest, TxnRequest
from kvstore.server import ApiContext
from kvstore.server.services.lock_queue import Candidate, Candidates, prefix_of
from kvstore.store import Store
from tests.support.kvstore.helpers import fill, until
from tests.support.kvstore.replicas import LocalCall, LocalReplica, command_of
from tests.support.seeds import SEEDS_MAX
from tests.support.virtual_loop import run_virtually

NAME = b"lock"
CLIENTS = 6
ROUNDS = 5
PATIENCE_S = 60.0
"""In virtual time, which passes only while every client waits."""


class Run:
    def __init__(self, store: Store, seed: int) -> None:
        self.store = store
        self.random = random.Random(seed)
        self.replica = LocalReplica(store)
        self.replica.command_kinds = (CommandKind.LEASE,)
        self.candidates = Candidates(ApiContext(store, self.replica))
        self.turns: list[tuple[int, Candidate]] = []

    async def do(self, request: Any) -> None:
        await self.replica.propose(command_of(request), timeout_s=1)

    async def pause(self) -> None:
        for _ in range(self.random.choice((0, 1, 5, 20))):
            await asyncio.sleep(0)

    async def end_lease(self, lease_id: int) -> None:
        if self.store.leases.get(lease_id) is not None:
            await self.do(LeaseCommand(revoke=lease_id))

    async def take_lock(self, lease_id: int) -> None:
        """Wait for the lock, and release it in one of the possible ways."""
        await self.do(LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=60)))
        await self.pause()
        candidate = await self.candidates.join(NAME, lease_id, b"", LocalCall())
        self.turns.append((await self.candidates.wait_for_turn(NAME, candidate, LocalCall()), candidate))
        await self.pause()
        if self.random.random() < 0.5:
            await self.do(DeleteRangeRequest(key=candidate.key))
        else:
            await self.end_lease(lease_id)

    async def be_client(self, number: int) -> None:
        for round_ in range(ROUNDS):
            lease_id = 1 + number * ROUNDS + round_
            taking = asyncio.create_task(self.take_lock(lease_id))
            if self.random.random() < 0.4:
                await self.pause()
                if self.random.random() < 0.5:
                    taking.cancel()  # the caller goes away
                else:
                    await self.end_lease(lease_id)
            [result] = await asyncio.gather(taking, return_exceptions=True)
            assert result is None or isinstance(result, ApiError | asyncio.CancelledError)
            await self.end_lease(lease_id)
            await self.pause()

    async def go(self) -> None:
        clients = [asyncio.create_task(self.be_client(number)) for number in range(CLIENTS)]
        done, waiting = await asyncio.wait(clients, timeout=PATIENCE_S)
        for client in waiting:
            client.cancel()
        await asyncio.gather(*done)
        assert not waiting, "somebody waits for ever"
        assert len(self.turns) > ROUNDS
        for revision, candidate in self.turns:
            oldest_first = RangeRequest(
                key=prefix_of(NAME),
                range_end=NAME + b"0",
                revision=revision,
                sort_target=RangeRequest.CREATE,
                sort_order=RangeRequest.ASCEND,
            )
            found = await self.store.range(oldest_first)
            assert found.items[0][0] == candidate.key, "two have the lock"


def simulate(path: Path, seed: int) -> None:
    store = Store(str(path))
    try:
        run_virtually(Run(store, seed).go())
    finally:
        store.close()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(4))
def test_one_at_a_time_and_everybody_in_the_end(tmp_path: Path, seed: int) -> None:
    simulate(tmp_path, seed)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    store = Store(str(tmp_path))
    for lease_id in (1, 2):
        fill(store, LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=60)))
    yield Run(store, 0)
    store.close()


async def all_have_left(run: Run) -> None:
    while run.candidates._cleanup_tasks:
        await asyncio.gather(*run.candidates._cleanup_tasks)


async def test_who_comes_back_with_the_same_lease_keeps_the_lock(run: Run) -> None:
    """A client gives up waiting and asks again, before its first call is seen to end."""
    candidates = run.candidates
    holder = await candidates.join(NAME, 1, b"", LocalCall())
    first = await candidates.join(NAME, 2, b"", LocalCall())
    waiting = asyncio.create_task(candidates.wait_for_turn(NAME, first, LocalCall()))
    await until(lambda: bool(candidates.waits._waiting))
    again = await candidates.join(NAME, 2, b"", LocalCall())
    waiting.cancel()
    await asyncio.wait([waiting])
    await all_have_left(run)
    await run.do(DeleteRangeRequest(key=holder.key))
    assert await candidates.wait_for_turn(NAME, again, LocalCall()) and again.revision == first.revision


async def test_who_goes_away_while_it_joins_is_no_candidate(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose, applied = run.replica.propose, asyncio.Event()

    async def answer_late(command: bytes, *, timeout_s: float) -> object:
        result = await propose(command, timeout_s=timeout_s)
        applied.set()
        await asyncio.sleep(0)
        return result

    monkeypatch.setattr(run.replica, "propose", answer_late)
    joining = asyncio.create_task(run.candidates.join(NAME, 1, b"", LocalCall()))
    await applied.wait()
    joining.cancel()
    await asyncio.wait([joining])
    await all_have_left(run)
    assert (await run.candidates.first(NAME))[0] is None and joining.cancelled()


@pytest.mark.parametrize("rejoins", [False, True])
async def test_a_waiter_whose_key_vanishes_during_the_ack_wait_does_not_win(
    run: Run, monkeypatch: pytest.MonkeyPatch, rejoins: bool
) -> None:
    """If it rejoins, its key exists again, but at the end of the queue."""
    candidates, change = run.candidates, run.candidates.change
    holder = await candidates.join(NAME, 1, b"", LocalCall())
    waiter = await candidates.join(NAME, 2, b"", LocalCall())
    await run.do(DeleteRangeRequest(key=holder.key))
    monkeypatch.setattr(LocalReplica, "ack_wait_s", 1.0)

    async def lose_the_key_meanwhile(txn: TxnRequest, call: LocalCall) -> object:
        response = await change(txn, call)
        await run.do(DeleteRangeRequest(key=waiter.key))
        await candidates.join(NAME, 1, b"", LocalCall())
        if rejoins:
            await candidates.join(NAME, 2, b"", LocalCall())
        return response

    monkeypatch.setattr(candidates, "change", lose_the_key_meanwhile)
    with pytest.raises(ApiError, match="session is expired"):
        await candidates.wait_for_turn(NAME, waiter, LocalCall())
    await all_have_left(run)


async def test_a_free_lock_takes_one_write_also_in_a_busy_store_under_a_policy(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalReplica, "ack_wait_s", 1.0)
    candidate = await run.candidates.join(NAME, 1, b"", LocalCall())
    await run.candidates.join(NAME, 2, b"", LocalCall())
    run.replica.failure = AssertionError("a needless request")
    assert await run.candidates.wait_for_turn(NAME, candidate, LocalCall()) == candidate.revision


async def test_a_free_lock_is_refused_if_its_lease_ends_before_the_response(run: Run) -> None:
    candidate = await run.candidates.join(NAME, 1, b"", LocalCall())
    await run.end_lease(1)
    with pytest.raises(ApiError, match="session is expired"):
        await run.candidates.wait_for_turn(NAME, candidate, LocalCall())
    await all_have_left(run)


async def test_a_lagging_member_catches_up_before_a_waiter_wins(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    await run.candidates.join(NAME, 1, b"", LocalCall())
    waiter = await run.candidates.join(NAME, 2, b"", LocalCall())
    await run.end_lease(1)
    monkeypatch.setattr(run.replica, "read_barrier", lambda timeout_s: run.end_lease(2))
    with pytest.raises(ApiError, match="session is expired"):
        await run.candidates.wait_for_turn(NAME, waiter, LocalCall())
    await all_have_left(run)


async def only_oneself(
    self: Candidates, name: bytes, request: RangeRequest, original: Any = Candidates._range
) -> Any:
    kvs, revision = await original(self, name, request)
    return kvs[:1], revision


async def slowly(
    self: Candidates, name: bytes, request: RangeRequest, original: Any = Candidates._range
) -> Any:
    """Return what may have changed meanwhile."""
    found = await original(self, name, request)
    for _ in range(10):
        await asyncio.sleep(0)
    return found


PLANTS: dict[str, dict[str, Any]] = {
    "two have the lock": {"_range": only_oneself},
    "somebody waits for ever": {"_range": slowly, "_exists": lambda self, kv: True},
}


@pytest.mark.parametrize("found", PLANTS)
def test_planted_bugs_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, found: str) -> None:
    for name, planted in PLANTS[found].items():
        monkeypatch.setattr(Candidates, name, planted)
    with pytest.raises(AssertionError, match=found):
        for seed in range(SEEDS_MAX):
            simulate(tmp_path / str(seed), seed)


@pytest.mark.parametrize("order", [1, -1])
async def test_a_shared_key_leaves_with_the_last_of_its_calls(run: Run, order: int) -> None:
    candidates = run.candidates
    await candidates.join(NAME, 1, b"", LocalCall())
    calls = [await candidates.join(NAME, 2, b"", LocalCall()) for _ in range(2)]
    waits = [asyncio.create_task(candidates.wait_for_turn(NAME, each, LocalCall())) for each in calls]
    await until(lambda: len(candidates.waits._waiting.get(calls[0].key, ())) == 2)
    for waiting in waits[::order]:
        assert run.store.get_nowait(calls[0].key)
        waiting.cancel()
        await asyncio.wait([waiting])
        await all_have_left(run)
    assert run.store.get_nowait(calls[0].key) is None and not candidates._failed_calls


async def test_a_waiter_that_has_retried_at_another_member_can_give_up(run: Run) -> None:
    await run.candidates.join(NAME, 1, b"", LocalCall())
    await Candidates(ApiContext(run.store, run.replica)).join(NAME, 2, b"", LocalCall())  # that member dies
    retried = await run.candidates.join(NAME, 2, b"", LocalCall())
    waiting = asyncio.create_task(run.candidates.wait_for_turn(NAME, retried, LocalCall()))
    await until(lambda: bool(run.candidates.waits._waiting))
    waiting.cancel()
    await asyncio.wait([waiting])
    await all_have_left(run)
    assert run.store.get_nowait(retried.key) is None
