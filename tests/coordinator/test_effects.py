"""`may_be_committed` is false only if every call that may have had an effect was refused or compensated."""

import asyncio
import json
from dataclasses import replace

import pytest

from coordinator.api.answers import answer_error
from coordinator.api.messages import Request
from coordinator.errors import AlreadyDecided
from coordinator.storage import encoding, keys
from coordinator.storage.kv import Write
from coordinator.storage.queries import Query
from coordinator.transaction import Branch, CallKey, Result, Status, Transaction
from quorumlog import RolledBack
from quorumlog._protocol.refusals import WORK_MAY_STAND
from tests.support.coordinator.world import (
    Node,
    World,
    followed_saga,
    message,
    saga,
    tcc,
    tcc_branch,
    virtually,
)

UNDONE = {"compensate": "http://a.example/undo", "action": "http://a.example/do"}
FINAL = UNDONE | {"compensate": ""}
STEPS = {
    "undone": Branch("", UNDONE),
    "final": Branch("", FINAL),
    "check": Branch("", FINAL, is_check=True),
    "then": Branch("", {"then": "http://a.example/tell"}),
}


def saga_of(steps: str, **options) -> Transaction:
    branches = [replace(STEPS[step], branch_id=f"{n:02}") for n, step in enumerate(steps.split(), 1)]
    return replace(saga(**options), branches=branches)


async def may_be_committed(world: World) -> bool:
    """Return the answer for the failed transaction "g". A retry gets the same, also after a purge."""
    failed = await world.finished("g")
    assert failed.status is Status.FAILED
    assert (await world.client.wait("g", 0)).may_be_committed == failed.may_be_committed
    await asyncio.sleep(1)
    await world.client.purge(Query(status=Status.FAILED))
    removed = await world.client.get("g")
    assert (removed.branches, removed.may_be_committed) == ([], failed.may_be_committed)
    return failed.may_be_committed


async def restore(world: World) -> None:
    await world.nodes[0].stop()
    world.cluster = "copy"
    world.nodes[0] = world.leader = await Node(world, "n1").start()
    await world.client.resume("ada")


@pytest.mark.parametrize(
    ("steps", "second", "expected"),
    [
        ("undone undone", Result.REFUSED, False),
        ("undone undone", Result.TIMEOUT, False),
        ("undone final", Result.REFUSED, False),
        ("undone final", Result.TIMEOUT, True),
        ("final undone", Result.REFUSED, True),
        ("check undone", Result.REFUSED, False),
        ("undone check", Result.TIMEOUT, False),
        ("undone undone final then", Result.TIMEOUT, False),
    ],
)
@virtually
async def test_a_saga(steps: str, second: Result, expected: bool) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [second]
        await world.client.submit(saga_of(steps, timeout_to_fail_s=3))
        assert await may_be_committed(world) is expected


@pytest.mark.parametrize(("how", "expected"), [("skip", True), ("done", False)])
@pytest.mark.parametrize("call", ["01/action", "01/compensate", "02/compensate", "01/cancel"])
@virtually
async def test_a_call_that_an_operator_has_ended(call: str, how: str, expected: bool) -> None:
    async with World() as world:
        world.participants.answers = {"02/action": [Result.REFUSED], call: [Result.TIMEOUT]}
        if call == "01/cancel":
            await world.client.prepare(tcc())
            await world.client.register("g", "tcc", tcc_branch(1))
            await world.client.abort("g", "tcc", "no")
        else:
            await world.client.submit(saga())
        await asyncio.sleep(1)
        assert (await world.client.get("g")).may_be_committed, "the rollback has not ended"
        await world.client.repair("g", CallKey(*call.split("/")), how, "ada", "by hand")
        # The action that has timed out may have done the work a second time.
        assert await may_be_committed(world) is (expected or call == "01/action")


@pytest.mark.parametrize(("cancel", "expected"), [("http://a.example/cancel", False), ("", True)])
@virtually
async def test_a_block_that_times_out(cancel: str, expected: bool) -> None:
    async with World() as world:
        await world.client.prepare(tcc())
        await world.client.register(
            "g", "tcc", Branch("01", {"cancel": cancel, "confirm": "http://a.example"})
        )
        assert await may_be_committed(world) is expected


@pytest.mark.parametrize("is_stopped", [False, True])
@virtually
async def test_a_message(is_stopped: bool) -> None:
    async with World() as world:
        await world.client.prepare(message())
        await (world.client.stop("g", "ada") if is_stopped else world.client.abort("g", "msg", "no"))
        assert await may_be_committed(world) is is_stopped


@pytest.mark.parametrize(
    ("begun", "expected"), [(tcc, True), (saga, False), (followed_saga, True)], ids=["block", "saga", "then"]
)
@virtually
async def test_what_was_undecided_in_a_backup(begun, expected: bool) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.ONGOING]
        await (world.client.prepare if begun is tcc else world.client.submit)(begun(timeout_to_fail_s=20))
        await asyncio.sleep(1)
        await restore(world)
        assert await may_be_committed(world) is expected


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    ("steps", "refused", "expected"),
    [
        ("undone undone undone", "02", False),
        ("final undone", "01", False),
        ("check undone", "01", True),
        ("check then", "01", True),
        ("", "", True),
    ],
)
@virtually
async def test_after_a_restore_only_a_barrier_rules_out_a_lost_attempt(
    steps: str, refused: str, expected: bool
) -> None:
    async with World() as world:
        await world.client.submit(saga("earlier"))
        await restore(world)
        world.participants.answers[f"{refused}/action"] = [Result.REFUSED]
        await (world.client.submit(saga_of(steps)) if steps else world.client.prepare(tcc()))
        assert await may_be_committed(world) is expected


@pytest.mark.parametrize(("steps", "expected"), [("undone undone", False), ("final undone", True)])
@virtually
async def test_what_an_earlier_release_has_ended_is_judged_by_its_calls(steps: str, expected: bool) -> None:
    world = World()
    world.may_pack = False
    async with world:
        world.participants.answers["02/action"] = [Result.REFUSED]
        await world.client.submit(saga_of(steps))
        await world.finished("g")
        state = encoding.decode(world.disk.items[keys.state_key("g")].value)
        del state["effects"]
        world.disk.write(Write(puts={keys.state_key("g"): encoding.encode(state)}))
        assert await may_be_committed(world) is expected


@pytest.mark.parametrize(
    ("steps", "expected", "is_warned"),
    [("undone undone", False, False), ("final undone", True, False), ("undone final", True, True)],
    ids=["compensated", "a finished step stands", "an unfinished step may stand"],
)
@virtually
async def test_every_caller_finds_the_warning_in_the_reason(steps, expected, is_warned) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.TIMEOUT]
        await world.client.submit(saga_of(steps, timeout_to_fail_s=3))
        await world.finished("g")
        with pytest.raises(AlreadyDecided) as raised:
            await world.client.submit(saga_of(steps))
    plain, named = (
        json.loads(answer_error(raised.value, Request("POST", "/api/dtmsvr/submit", headers=headers)).body)
        for headers in ({}, {"user-agent": "curl"})
    )
    reason = "Timeout after 3 seconds" + f"; {WORK_MAY_STAND}" * is_warned
    assert (plain["rollback_reason"], plain["may_be_committed"]) == (reason, expected)
    assert RolledBack("g", reason).may_be_committed is is_warned
    assert plain == named
