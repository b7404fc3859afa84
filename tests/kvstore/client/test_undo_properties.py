"""What undo promises for any history of txns and leases, and with a writer that races it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count, pairwise

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.client import Client, Delete, Put, Txn, UndoConflict, UndoIncomplete, changes, undo

LEASES = st.sampled_from([1, 2])
CONTENTS = st.tuples(st.sampled_from([b"", b"x"]), st.just(0) | LEASES)
TXNS = st.dictionaries(st.sampled_from("abc"), st.none() | CONTENTS, min_size=1)
"""For each key, a value and the number of a lease, or None for a delete."""
STEPS = TXNS | LEASES
"""A number revokes that lease."""

PLAIN, LEASED, OTHER = (b"x", 0), (b"x", 1), (b"", 0)
MOVE = [{"a": LEASED}, {"a": None, "b": PLAIN}]


@pytest.fixture(autouse=True)
def without_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    """They only narrow the search, and take most of the time."""
    monkeypatch.setattr(changes, "NARROWING_S_MAX", 0)


class World:
    """A prefix, its live leases, and its content at each revision that a step has made."""

    def __init__(self, client: Client, prefix: str) -> None:
        self.client, self.prefix = client, prefix
        self.leases: dict[int, int] = {}
        self.states: dict[int, dict] = {}

    async def state(self) -> dict:
        found = await self.client.get_prefix(self.prefix)
        return {kv.key.decode()[-1]: (kv.value, kv.lease) for kv in found}

    async def do(self, step: dict | int) -> None:
        if isinstance(step, dict):
            writes = (
                Put(self.prefix + name, put[0], self.leases.get(put[1], 0))
                if put
                else Delete(self.prefix + name)
                for name, put in step.items()
            )
            await Client.txn(self.client, Txn().then(*writes))
        elif step in self.leases:
            await self.client.lease_revoke(self.leases.pop(step))
        self.states[(await self.client.range(self.prefix)).header.revision] = await self.state()

    def is_alive(self, content: tuple) -> bool:
        return content[1] in (0, *self.leases.values())


@asynccontextmanager
async def world_after(endpoint: str, prefix: str, steps: list) -> AsyncIterator[World]:
    async with Client(endpoint, timeout_s=60, connect_timeout_s=60) as client:
        world = World(client, prefix)
        world.leases = {number: await client.lease_grant(3600) for number in (1, 2)}
        for step in (dict.fromkeys("abc"), *steps):
            await world.do(step)
        yield world


def differing(one: dict, other: dict) -> set[str]:
    return {name for name in "abc" if one.get(name) != other.get(name)}


@pytest.mark.slow
def test_any_history_can_be_undone_while_its_leases_live(history_endpoint: str, key: str) -> None:
    async def go_back(txns: list) -> None:
        async with world_after(history_endpoint, key, txns) as world:
            for revision in sorted(world.states)[:0:-1]:
                await world.client.undo(revision, prefix=key)
                assert await world.state() == world.states[revision - 1]
            for revision, state in reversed(world.states.items()):
                await world.client.undo_to(revision, prefix=key)
                assert await world.state() == state

    @given(st.lists(TXNS, max_size=5))
    @example([{"a": PLAIN}, {"a": LEASED}, {"a": OTHER}, {"a": None}])
    def check(txns: list) -> None:
        asyncio.run(go_back(txns))

    check()


async def check_undo(world: World, position: int, is_to: bool, races: list) -> None:
    """Undo one revision, or all from it on. Another client makes a step before each txn of the undo."""
    client, revisions = world.client, sorted(world.states)[1:]
    if not revisions:
        return
    revision = revisions[position % len(revisions)]
    before, left = world.states[revision - 1], world.states[revisions[-1] if is_to else revision]
    attempts, raced, overwritten, written = count(), set(), [], []

    async def racing_txn(txn: Txn, **options):
        earlier = await world.state()
        if (attempt := next(attempts)) < len(races):
            await world.do(races[attempt])
        now = await world.state()
        raced.update(differing(earlier, now))
        done = await Client.txn(client, txn, **options)
        for name in differing(now, after := await world.state()):
            assert (now.get(name), after.get(name)) == (left.get(name), before.get(name))
            written.append(name)
            raced.discard(name)
            if name in now:
                overwritten.append(name)
        return done

    client.txn = racing_txn
    try:
        if is_to:
            result = await client.undo_to(revision - 1, prefix=world.prefix)
        else:
            result = await client.undo(revision, prefix=world.prefix)
    except UndoConflict:
        assert not written
        return
    except UndoIncomplete as error:
        assert races and error.result.undone == len(written) > 0
        return
    assert result.undone == len(written)
    assert is_to or not (result.lease_ended.count and overwritten)
    end = await world.state()
    for name in (differing(before, left) & differing(before, end)) - raced:
        assert name not in end and not world.is_alive(before[name])
        was_moved = any(
            name in old and name not in new and new.items() - old.items()
            for old, new in pairwise(world.states[each] for each in range(revision - 1, revisions[-1] + 1))
        )
        assert not overwritten or (is_to and not was_moved)


@pytest.mark.parametrize("page_keys", [128, pytest.param(1, marks=pytest.mark.slow)])
def test_an_undo_does_the_whole_job_or_says_that_it_did_not(
    history_endpoint: str, key: str, page_keys: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo, "TXN_OPERATIONS_MAX", page_keys)

    async def run(steps: list, *arguments) -> None:
        async with world_after(history_endpoint, key, steps) as world:
            await check_undo(world, *arguments)

    @given(
        st.lists(STEPS, min_size=2, max_size=6), st.integers(0, 5), st.booleans(), st.lists(STEPS, max_size=2)
    )
    @example([*MOVE, 1], 1, False, [])
    @example([*MOVE, 1], 1, True, [])
    @example(MOVE, 1, False, [1])
    @example(MOVE, 1, True, [{"b": PLAIN}, {"b": OTHER}])
    @example([{"b": OTHER}, *MOVE, 1], 2, False, [])
    @example([{"a": LEASED}, {"a": OTHER}, 1], 1, False, [])
    def check(steps: list, position: int, is_to: bool, races: list) -> None:
        asyncio.run(run(steps, position, is_to, races))

    check()
