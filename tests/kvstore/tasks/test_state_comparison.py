"""Members notice that their states differ, whatever the cause, and the wrong one ends."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from kvstore.commands import CommandKind, encode_command
from kvstore.mvcc import deletes
from kvstore.mvcc.hashing import FORM
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from kvstore.server.services.differences import differences
from kvstore.storage.errors import StateCorrupt
from kvstore.store import Store, open_or_rebuild
from kvstore.tasks.state_comparison import StateComparison
from raft import Command
from tests.support.virtual_loop import virtually

PERIOD_S = 60


HASHING = -1


def found(*hashes: int | None, members: int | None = None, numbers: tuple[int, ...] = ()) -> tuple[set, set]:
    """Return what members conclude that have published these hashes. None: the member does not take part."""
    published = {
        member: PublishRequest(member_id=member, compared=number)
        if state_hash == HASHING
        else PublishRequest(member_id=member, compared=number, state_hash=state_hash, hash_form=FORM)
        for member, (state_hash, number) in enumerate(
            zip(hashes, numbers or [1] * len(hashes), strict=True), 1
        )
        if state_hash is not None
    }
    differing = differences(published, range(1, (members or len(hashes)) + 1))
    return set(differing.wrong), set(differing.undecided)


@pytest.mark.parametrize(
    ("members", "wrong", "undecided"),
    [
        (found(5, 5, 5), set(), set()),
        (found(5, 6, 5), {2}, set()),
        (found(5, 5, None), set(), set()),
        (found(5, 6, None), set(), {1, 2}),
        (found(5, 6), set(), {1, 2}),
        (found(5, 6, HASHING), set(), set()),
        (found(5, 5, HASHING), set(), set()),
        (found(5, HASHING, HASHING), set(), set()),
        (found(5, 6, HASHING, numbers=(1, 1, 2)), set(), {1, 2}),
        (found(5, 6, 7, HASHING, None), set(), {1, 2, 3}),
        (found(5, 5, 6, HASHING, None), set(), set()),
        (found(5, 6, 7), set(), {1, 2, 3}),
        (found(5, 5, 6, None, None), set(), {1, 2, 3}),
        (found(5, 5, 6, numbers=(1, 1, 2)), set(), set()),
        (found(5, 6, 6, members=1), set(), set()),
    ],
)
def test_a_majority_decides(members: tuple[set, set], wrong: set, undecided: set) -> None:
    assert members == (wrong, undecided)


def test_a_later_release_may_hash_something_else() -> None:
    published = {
        member: PublishRequest(member_id=member, compared=1, state_hash=form, hash_form=form)
        for member, form in enumerate((1, 2, 2), 1)
    }
    assert not any(differences(published, published))


class Cluster:
    """Several stores that apply one log, each in its own groups. The first one leads."""

    def __init__(self, path: str, size: int = 3) -> None:
        self.stores = [Store(os.path.join(path, str(member))) for member in range(1, size + 1)]
        self.index = 0
        self.failures: dict[int, Exception] = {}
        self.tasks = []
        self.contexts = {}
        self.connected = set(range(2, size + 1))
        """To the leader."""
        self.is_busy = True
        self.before: list[bytes] = []
        """Committed right before each proposal."""
        for member, store in enumerate(self.stores, 1):
            store.on_failure = lambda error, member=member: self.failures.update({member: error})
            own = PublishRequest(member_id=member, name=f"n{member}")
            self.apply([encode_command(CommandKind.PUBLISH, own.SerializeToString())])

    def apply(self, commands: list[bytes]) -> None:
        first = self.index + 1
        self.index += len(commands)
        entries = [Command(first + place, 1, data) for place, data in enumerate(commands)]
        for member, store in enumerate(self.stores, 1):
            if member in self.failures:
                continue
            if member % 2:
                store.apply(entries, self.index)
            else:
                for entry in entries:
                    store.apply([entry], entry.index)

    def put(self, key: str) -> bytes:
        return encode_command(CommandKind.PUT, PutRequest(key=key.encode(), value=b"v").SerializeToString())

    async def propose_nowait(self, command: bytes, *, timeout_s: float, **_) -> None:
        others = [self.put(f"at {self.index}")] if self.is_busy else []
        self.apply([*self.before, *others, command, *others])  # the place in the log decides, not the time

    def start(self) -> None:
        for member in range(1, len(self.stores) + 1):
            self.start_member(member)

    def start_member(self, member: int) -> None:
        store = self.stores[member - 1]
        replica = SimpleNamespace(
            node_id=member,
            leader=1,
            members=range(1, len(self.stores) + 1),
            propose_nowait=self.propose_nowait,
            status=lambda: SimpleNamespace(connected=self.connected),
        )
        context = self.contexts[member] = SimpleNamespace(
            store=store,
            replica=replica,
            publishing=asyncio.Lock(),
            settings=SimpleNamespace(request_timeout_s=5),
        )
        self.tasks.append(asyncio.create_task(StateComparison(context, PERIOD_S).run()))

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        for store in self.stores:
            store.close()

    def compared(self) -> list[int]:
        return [known.compared for known in self.stores[0].published_members().values()]


@virtually
async def test_equal_states_are_compared_as_long_as_there_are_writes(tmp_path) -> None:
    cluster = Cluster(str(tmp_path))
    cluster.start()
    numbers = []
    for _ in range(3):
        cluster.apply([cluster.put("a")])
        await asyncio.sleep(1.5 * PERIOD_S)
        numbers.append(cluster.compared())
    assert all(number and len({number, *same}) == 1 for number, *same in numbers)
    assert len({number for number, *_ in numbers}) == 3 and not cluster.failures
    cluster.is_busy = False
    await asyncio.sleep(2 * PERIOD_S)  # one more, for what was written beside the last one
    index = cluster.index
    await asyncio.sleep(10 * PERIOD_S)
    assert cluster.index == index
    await cluster.stop()


@pytest.mark.parametrize(
    "before",
    [
        encode_command(CommandKind.COMPACT, CompactionRequest(revision=5).SerializeToString()),
        encode_command(
            CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"a", range_end=b"b").SerializeToString()
        ),
    ],
    ids=["compaction", "large delete"],
)
@virtually
async def test_a_write_right_before_a_comparison_counts(tmp_path, monkeypatch, before: bytes) -> None:
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    cluster = Cluster(str(tmp_path))
    cluster.apply([cluster.put(key) for key in ("a1", "a2", "a3", "a1", "a2")])
    cluster.is_busy = False
    cluster.before = [before]
    cluster.start()
    await asyncio.sleep(2 * PERIOD_S)
    known = cluster.stores[0].published_members().values()
    assert all(one.compared for one in known) and len({one.state_hash for one in known}) == 1
    assert not cluster.failures
    await cluster.stop()


@virtually
async def test_a_leader_that_was_started_anew_compares_as_soon_as_any_other(tmp_path) -> None:
    cluster = Cluster(str(tmp_path))
    for member in (2, 3):
        known = PublishRequest(member_id=member, compared=7, state_hash=1, hash_form=FORM)
        cluster.apply([encode_command(CommandKind.PUBLISH, known.SerializeToString())])
    await asyncio.sleep(1000 * PERIOD_S)  # the clock counts from the start of the machine
    cluster.start()
    await asyncio.sleep(2 * PERIOD_S)
    assert 7 not in cluster.compared()
    await cluster.stop()


@virtually
async def test_a_member_that_differs_ends_and_begins_anew(tmp_path) -> None:
    cluster = Cluster(str(tmp_path))
    cluster.apply([cluster.put(f"key {number}") for number in range(100)])
    cluster.stores[1]._db.delete(b"c" + b"key 5")
    cluster.start()
    cluster.apply([cluster.put("a")])
    await asyncio.sleep(2 * PERIOD_S)
    assert set(cluster.failures) == {2} and isinstance(cluster.failures[2], StateCorrupt)
    assert "differs from that of the majority" in str(cluster.failures[2])
    await cluster.stop()
    rebuilt = open_or_rebuild(str(tmp_path / "2"))
    assert rebuilt.applied_index == 0
    rebuilt.close()


@virtually
async def test_a_member_that_starts_during_a_comparison_is_compared_without_another_write(tmp_path) -> None:
    cluster = Cluster(str(tmp_path))
    cluster.is_busy = False
    cluster.apply([cluster.put("a")])
    cluster.stores[1]._db.delete(b"ca")
    cluster.start()
    cluster.tasks.pop(1).cancel()
    await asyncio.sleep(2 * PERIOD_S)
    assert cluster.stores[0].published_members()[1].compared and not cluster.failures
    cluster.start_member(2)
    await asyncio.sleep(3 * PERIOD_S)
    assert set(cluster.failures) == {2}
    await cluster.stop()


def hashing_for(store: Store, seconds: float) -> None:
    """Make `store` take this long for its hash."""
    hash_in_background = store.hash_in_background

    async def slowly(hashing: asyncio.Task[int]) -> int:
        await asyncio.sleep(seconds)
        return await hashing

    store.hash_in_background = lambda: asyncio.create_task(slowly(hash_in_background()))


@virtually
async def test_a_member_that_takes_much_longer_than_the_others_decides(tmp_path, caplog) -> None:
    cluster = Cluster(str(tmp_path))
    cluster.apply([cluster.put("a")])
    cluster.stores[1]._db.delete(b"ca")
    hashing_for(cluster.stores[2], 20 * PERIOD_S)
    cluster.start()
    await asyncio.sleep(20 * PERIOD_S)
    assert not cluster.failures and not caplog.records
    await asyncio.sleep(2 * PERIOD_S)
    assert set(cluster.failures) == {2}
    await cluster.stop()
    assert not any("no state has a majority" in record.message for record in caplog.records)


@virtually
async def test_nobody_waits_for_a_member_that_went_away(tmp_path, caplog) -> None:
    cluster = Cluster(str(tmp_path))
    cluster.is_busy = False
    cluster.apply([cluster.put("a")])
    cluster.stores[1]._db.delete(b"ca")
    hashing_for(cluster.stores[2], 1000 * PERIOD_S)
    cluster.start()
    await asyncio.sleep(1.5 * PERIOD_S)
    assert not caplog.records
    cluster.connected.remove(3)
    cluster.tasks[2].cancel()
    await asyncio.sleep(2 * PERIOD_S)
    assert any("no state has a majority" in record.message for record in caplog.records)
    await cluster.stop()


@virtually
async def test_where_nobody_can_tell_who_is_right_all_keep_running_and_say_so(tmp_path, caplog) -> None:
    cluster = Cluster(str(tmp_path), size=2)
    cluster.apply([cluster.put("a")])
    cluster.stores[1]._db.delete(b"ca")
    cluster.start()
    await asyncio.sleep(2 * PERIOD_S)
    assert not cluster.failures
    await cluster.stop()
    told = [record.message for record in caplog.records if "no state has a majority" in record.message]
    assert len(told) == 4  # each member says it of both, once


@virtually
async def test_the_alarm_lasts_until_a_comparison_finds_the_states_equal(tmp_path, monkeypatch) -> None:
    cluster = Cluster(str(tmp_path), size=2)
    cluster.is_busy = False
    cluster.apply([cluster.put("a")])
    damaged = cluster.stores[1]
    value = damaged._db.get(b"ca")
    damaged._db.delete(b"ca")
    cluster.start()
    await asyncio.sleep(1.5 * PERIOD_S)
    assert [each.differing for each in cluster.contexts.values()] == [{1, 2}] * 2

    damaged._db.put(b"ca", value)
    hashed, may_finish = damaged.hash_in_background, asyncio.Event()

    async def slowly(hashing: asyncio.Task[int]) -> int:
        await may_finish.wait()
        return await hashing

    monkeypatch.setattr(damaged, "hash_in_background", lambda: asyncio.create_task(slowly(hashed())))
    await asyncio.sleep(3 * PERIOD_S)
    assert [each.differing for each in cluster.contexts.values()] == [{1, 2}] * 2
    may_finish.set()
    await asyncio.sleep(PERIOD_S)
    assert not any(each.differing for each in cluster.contexts.values())
    await cluster.stop()


@virtually
async def test_a_member_that_was_started_and_removed_is_not_waited_for(tmp_path) -> None:
    cluster = Cluster(str(tmp_path))
    cluster.is_busy = False
    gone = PublishRequest(member_id=9, name="n9", hash_form=FORM)
    cluster.apply([encode_command(CommandKind.PUBLISH, gone.SerializeToString())])
    cluster.start()
    await asyncio.sleep(3 * PERIOD_S)
    index = cluster.index
    await asyncio.sleep(10 * PERIOD_S)
    assert cluster.index == index
    await cluster.stop()


@virtually
async def test_a_member_alone_has_nobody_to_compare_with(tmp_path) -> None:
    cluster = Cluster(str(tmp_path), size=1)
    cluster.apply([cluster.put("a")])
    cluster.start()
    await asyncio.sleep(PERIOD_S)
    index = cluster.index
    await asyncio.sleep(10 * PERIOD_S)
    assert cluster.index == index
    await cluster.stop()
