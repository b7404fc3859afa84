"""A rolling upgrade from release 0.4.0, which reads only the first format of journals, under load."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile
from pathlib import Path

import pytest

from coordinator.storage import encoding, workflows
from quorumlog._protocol.entries import CALL_KINDS, FORMAT_CALLS
from quorumlog._protocol.state import Run
from tests.compatibility.upgrades.shop import KINDS, Shop
from tests.support.cluster.cluster import wait_until
from tests.support.releases import BEFORE_CALLS

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with Shop(tmp_path, BEFORE_CALLS, (*KINDS, "caller", "regretful")) as cluster:
        yield cluster


async def unfinished(shop: Shop) -> dict[str, Run]:
    return {gid: workflows.run(value) for gid, value in (await shop.records("service/shop/run")).items()}


async def old_workers(shop: Shop) -> set[str]:
    """Return the ids of the running workers that announce no format."""
    heartbeats = await shop.records("service/shop/process")
    return {worker for worker, value in heartbeats.items() if "format" not in encoding.decode(value)}


async def new_parts(shop: Shop) -> dict[str, list[dict]]:
    """Return the journals of the new format, each from the first entry that release 0.4.0 cannot read."""
    parts = {
        gid: [*dropwhile(lambda entry: entry["kind"] not in CALL_KINDS, entries)]
        for gid, entries in (await shop.journals()).items()
    }
    return {gid: entries for gid, entries in parts.items() if entries}


async def hand_over(shop: Shop, worker: str, release: str) -> None:
    """Kill a worker. Return when another release has resumed a workflow in which that one had effects."""
    shop.kill_worker(worker)
    begun = (await unfinished(shop)).keys() - {gid for gid, _, by in effects(shop) if by == release}
    begun &= {gid for gid, _, _ in effects(shop)}

    async def has_resumed() -> bool:
        await shop.answer(spare=3)
        return any(gid in begun and by == release for gid, _, by in effects(shop))

    await wait_until(has_resumed, f"the {release} release resumes a workflow of {worker}", poll_s=0.5)


def effects(shop: Shop) -> list[tuple[str, str, str]]:
    return shop.query("SELECT gid, name, release FROM effect")


async def upgrade_nodes(shop: Shop) -> None:
    """While an old node is left, even a new worker writes journals that an old one can resume."""
    await shop.restart(2, "new")  # workers ask this node first, and so learn the format from a new one
    await shop.progress("old1", "old")
    await shop.restart(1, "new")
    shop.start_worker("early", "new")
    await shop.progress("early", "new")

    async def has_called() -> bool:
        """A child begins in the worker that calls it."""
        return any(gid.endswith(".caller.plain") and each == ["a", "new"] for gid, *each in effects(shop))

    await wait_until(has_called, "a function in the new worker calls a child", poll_s=0.2)
    await hand_over(shop, "early", "old")
    assert not await new_parts(shop)
    await shop.restart(0, "new")
    await shop.progress("old1", "old")
    assert not await new_parts(shop)


async def leave_new_journals_to_an_old_worker(shop: Shop, worker: str) -> dict[str, Run]:
    """Kill the last new worker, and wake all workflows. Return those that then need another new one."""
    earlier = await unfinished(shop)

    async def has_new_caller() -> bool:
        """It cannot end, since nobody has sent its event."""
        runs = await unfinished(shop)
        callers = (gid for gid in runs if gid.endswith(".caller") and gid not in earlier)
        return any(runs[gid].format == FORMAT_CALLS for gid in callers)

    await wait_until(has_new_caller, "a new workflow has the new format", poll_s=0.2)
    shop.stop_starting()
    shop.kill_worker(worker)

    async def only_new_journals_are_left() -> dict[str, Run] | None:
        await shop.answer()
        runs = await unfinished(shop)
        return runs if all(run.format == FORMAT_CALLS and run.is_flagged for run in runs.values()) else None

    return await wait_until(only_new_journals_are_left, "the old worker leaves the new journals", poll_s=0.5)


async def test_a_rolling_upgrade(shop: Shop) -> None:
    shop.start()
    await shop.wait_listening()
    shop.start_worker("old1", "old")
    await shop.progress("old1", "old")
    await upgrade_nodes(shop)

    shop.start_worker("new1", "new")
    await shop.progress("new1", "new")
    old = await old_workers(shop)
    await hand_over(shop, "old1", "new")
    shop.start_worker("old2", "old")
    await shop.progress("old2", "old")
    await shop.progress("new1", "new")
    old |= await old_workers(shop)
    left = await leave_new_journals_to_an_old_worker(shop, "new1")
    states = await shop.records("g")
    assert all(b"newer library" in states[f"{gid}/state"] for gid in left)

    shop.start_worker("new2", "new")
    shop.kill_worker("old2")
    await shop.verify()
    parts = await new_parts(shop)
    assert left.keys() <= parts.keys()
    assert len(old) >= 2
    for gid, entries in parts.items():
        assert not old & {entry.get("worker") for entry in entries}, f"an old worker has claimed {gid}"
