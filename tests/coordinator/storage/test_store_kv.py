"""Writes are sent in groups that share an entry of the log, and none of them waits forever."""

import asyncio
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean
from unittest.mock import Mock

import pytest

from coordinator.storage.kv import Change, Item, KVUnavailable, Write
from coordinator.storage.store_kv import (
    BATCHED_WRITE_BYTES_MAX,
    ENTRY_BYTES_MAX,
    GROUP_WAIT_S_MAX,
    MERGE_INTERVAL_GROUPS,
    StoreKV,
)
from kvstore.commands import CommandKind, encode_command
from kvstore.pb.rpc_pb2 import PutRequest, TxnResponse
from kvstore.store import Store
from raft import OutcomeUnknown, Overloaded
from tests.support.kvstore.replicas import LocalReplica
from tests.support.virtual_loop import virtually

DONE = TxnResponse(succeeded=True)


class Log:
    """A log that records the time of each command. A command takes `takes_s`, or fails according to
    `faults`."""

    command_kinds = ()
    ack_wait_s = 0.0

    def __init__(self, takes_s: float = 0.01) -> None:
        self.takes_s = [takes_s]
        self.faults: list[Exception] = []
        self.came_at: list[float] = []

    def propose_nowait(
        self, command: bytes, *, timeout_s: float, patience_s: float, waits_for_acks: bool
    ) -> asyncio.Future:
        self.patience_s = patience_s
        self.came_at.append(round(asyncio.get_running_loop().time(), 3))
        if self.faults:
            raise self.faults.pop()
        takes_s = self.takes_s.pop() if len(self.takes_s) > 1 else self.takes_s[0]
        return asyncio.ensure_future(asyncio.sleep(takes_s, DONE))


async def sent_at(*times_s: float) -> list[float]:
    """Write at these times, and return when each write has reached the log."""
    log = Log()
    kv = StoreKV(Mock(Store), log)

    async def write(at_s: float) -> None:
        await asyncio.sleep(at_s)
        await kv.write(Write())

    await asyncio.gather(*map(write, times_s))
    return log.came_at


@virtually
async def test_writes_during_a_group_form_the_next_group() -> None:
    assert await sent_at(0, 0.001, 0.004, 0.009) == [0, 0.01, 0.01, 0.01]


@virtually
async def test_a_group_is_sent_when_it_is_as_large_as_the_last_one_or_has_waited_as_long() -> None:
    assert await sent_at(0, 0, 0, 0.011, 0.012, 0.013, 0.024) == [0, 0, 0, 0.013, 0.013, 0.013, 0.033]


@pytest.mark.parametrize(("callers", "last_groups"), [(4, [2, 2]), (10, [10, 10]), (40, [20, 20])])
@virtually
async def test_two_small_groups_that_alternate_are_merged(callers, last_groups) -> None:
    log = Log()
    kv = StoreKV(Mock(Store), log)

    async def keep_writing(first_s: float) -> None:
        await asyncio.sleep(first_s)
        for _ in range(3 * MERGE_INTERVAL_GROUPS):
            await kv.write(Write())
            await asyncio.sleep(0.002)

    await asyncio.gather(*map(keep_writing, [0, 0.005] * (callers // 2)))
    assert [*Counter(log.came_at).values()][2 * MERGE_INTERVAL_GROUPS :][:2] == last_groups


@virtually
async def test_independent_writes_lose_little_by_attempts_to_merge() -> None:
    kv = StoreKV(Mock(Store), Log(takes_s=0.01))

    async def write(at_s: float) -> float:
        await asyncio.sleep(at_s)
        await kv.write(Write())
        return asyncio.get_running_loop().time() - at_s

    took_s = await asyncio.gather(*(write(0.0021 * number) for number in range(500)))
    assert mean(took_s) < 0.017  # half a round to wait, and one to be carried out


@virtually
async def test_the_next_group_does_not_wait_for_another_periodic_write() -> None:
    log = Log()
    kv = StoreKV(Mock(Store), log)
    await asyncio.gather(*map(kv.write, [Write(), Write(), Write(is_periodic=True)]))
    await asyncio.sleep(0.001)
    await asyncio.gather(*map(kv.write, [Write(), Write()]))
    assert log.came_at == [0, 0, 0, 0.011, 0.011]


@pytest.mark.parametrize(("writes", "patience_s"), [(1, 0), (2, 0), (5, 0.01), (500, 0.02)])
@virtually
async def test_only_a_group_of_several_writes_waits_for_other_nodes(writes: int, patience_s: float) -> None:
    log = Log()
    await asyncio.gather(*map(StoreKV(Mock(Store), log).write, [Write()] * writes))
    assert log.patience_s == patience_s


@virtually
async def test_a_write_that_got_lost_holds_up_nobody_for_long() -> None:
    log = Log()
    log.takes_s.append(4.0)
    kv = StoreKV(Mock(Store), log)
    lost = asyncio.create_task(kv.write(Write()))
    await asyncio.sleep(0.001)
    await kv.write(Write())
    assert log.came_at[1] <= 0.001 + GROUP_WAIT_S_MAX
    await lost


@virtually
async def test_a_refusal_concerns_only_its_write_and_the_next_group_follows() -> None:
    log = Log()
    log.faults.append(Overloaded("too much"))
    kv = StoreKV(Mock(Store), log)
    refused, *_ = await asyncio.gather(kv.write(Write()), kv.write(Write()), return_exceptions=True)
    assert isinstance(refused, KVUnavailable) and not refused.may_be_applied
    await kv.write(Write())
    assert log.came_at == [0, 0, 0.02]


# -- writes that share an entry ----------------------------------------------------------------------------


class Replica(LocalReplica):
    """Notes what is proposed."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.command_kinds = (CommandKind.TXNS,)
        self.entries: list[bytes] = []

    async def propose(self, command: bytes, /, *, timeout_s: float) -> object:
        self.entries.append(command)
        return await super().propose(command, timeout_s=timeout_s)

    @property
    def kinds(self) -> list[int]:
        return [entry[0] for entry in self.entries]


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    store = Store(str(tmp_path / "state"))
    yield Replica(store)
    store.close()


async def combined(replica: Replica, writes: Sequence[Write]) -> list[object]:
    """Write in one turn of the loop. Return the revision of each, or its error."""
    kv = StoreKV(replica.store, replica)
    return await asyncio.gather(*map(kv.write, writes), return_exceptions=True)


def put(key: str, revision: int = 0, value: bytes = b"v") -> Write:
    """Put `key` if it has this revision."""
    return Write({key: revision}, {key: value})


async def test_writes_of_one_turn_share_an_entry_and_each_has_conditions_of_its_own(replica: Replica) -> None:
    writes = [put("a"), put("a"), put("a", 2), put("b"), Write(deletes=["c"]), Write(deletes=["b"])]
    assert await combined(replica, writes) == [2, None, 3, 4, 4, 5]
    assert replica.kinds == [CommandKind.TXNS]


async def test_keys_that_are_not_ascii_do_not_shorten_a_page(replica: Replica) -> None:
    await combined(replica, [put(key) for key in ("a", "bé", "bè", "bê", "c", "d")])
    kv = StoreKV(replica.store, replica)
    assert [item.key for item in await kv.range("a", "z", limit=2)] == ["a", "c"]
    assert [item.key for item in await kv.range("a", "d", limit=3, backwards=True)] == ["c", "a"]


async def test_an_invalid_write_does_not_touch_the_others(replica: Replica) -> None:
    first, invalid, last = await combined(replica, [put("a"), Write(puts={"": b"no key"}), put("b")])
    assert (first, last) == (2, 3)
    assert isinstance(invalid, KVUnavailable) and not invalid.may_be_applied


async def test_a_write_that_is_large_or_deletes_ranges_goes_alone(replica: Replica) -> None:
    large = put("large", value=bytes(BATCHED_WRITE_BYTES_MAX))
    found = await combined(replica, [put("a"), large, put("b"), Write(deleted_ranges=[("a", "c")])])
    assert None not in found and not any(isinstance(each, Exception) for each in found)
    assert sorted(replica.kinds) == [CommandKind.TXN, CommandKind.TXN, CommandKind.TXNS]


async def test_a_large_group_takes_several_entries(replica: Replica) -> None:
    writes = [put(str(number), value=bytes(BATCHED_WRITE_BYTES_MAX // 3)) for number in range(40)]
    assert await combined(replica, writes) == list(range(2, 42))
    assert 3 < len(replica.entries) < 6
    assert max(map(len, replica.entries)) <= 1 + ENTRY_BYTES_MAX


async def test_while_a_member_may_not_know_such_entries_each_write_goes_alone(replica: Replica) -> None:
    replica.command_kinds = (CommandKind.PUTS, CommandKind.LEASE)
    assert await combined(replica, [put("a"), put("a"), put("b")]) == [2, None, 3]
    assert replica.kinds == [CommandKind.TXN] * 3


async def test_each_is_told_whether_its_write_may_be_applied(replica: Replica) -> None:
    for failure, may_be_applied in ((OutcomeUnknown("late"), True), (Overloaded("too much"), False)):
        replica.failure = failure
        errors = await combined(replica, [put("a"), put("b")])
        assert [error.may_be_applied for error in errors] == [may_be_applied] * 2  # type: ignore[attr-defined]
        assert errors[0] is not errors[1]


async def test_a_caller_that_leaves_takes_nobody_along(replica: Replica) -> None:
    kv = StoreKV(replica.store, replica)
    leaves, stays = (asyncio.ensure_future(kv.write(put(key))) for key in "ab")
    await asyncio.sleep(0)  # both wait for their group
    leaves.cancel()
    assert await stays == 2
    assert replica.store.get_nowait(b"a") is None


@pytest.mark.parametrize("is_full", [False, True])
async def test_leveldb_writes_a_full_batch_while_the_next_group_is_under_way(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    if is_full:
        monkeypatch.setattr("kvstore.store.DELAYED_BYTES_MAX", 1)
    kv, commits = StoreKV(replica.store, replica), replica.store.commits

    async def late(command: bytes, *, timeout_s: float) -> object:
        await asyncio.sleep(0)
        written.append(sum(commits.counts))
        return await Replica.propose(replica, command, timeout_s=timeout_s)

    written: list[int] = []
    replica.propose = late
    await kv.write(put("a"))
    assert sum(commits.counts) == 0
    await kv.write(put("b"))
    assert written == [0, is_full]


# -- reads -------------------------------------------------------------------------------------------------


async def test_a_key_that_is_no_text_disturbs_nobody(replica: Replica) -> None:
    kv = StoreKV(replica.store, replica)
    told: list[object] = []
    kv.follow("a", told.append)
    for key in (b"a\xff", b"a1"):
        command = encode_command(CommandKind.PUT, PutRequest(key=key, value=b"v").SerializeToString())
        await replica.propose(command, timeout_s=1)
    assert await kv.range("a", "b") == [Item("a1", b"v", 3)]
    assert told == [[Change("a1", b"v", 3)]]


async def test_a_record_that_cannot_be_read_does_not_end_the_node(replica: Replica) -> None:
    told = []

    def receive(changes: Sequence[Change] | None) -> None:
        told.append(changes)
        for change in changes or ():
            json.loads(change.value or b"")

    kv = StoreKV(replica.store, replica)
    kv.follow("a", receive)
    assert await kv.write(put("a", value=b"{")) == 2
    assert told == [[Change("a", b"{", 2)], None], "it reads everything again"
