"""The routes of workers with the library of release 7a785aa, beside those of current workers."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from coordinator.errors import Conflict
from coordinator.operators import Operator
from coordinator.storage import records
from coordinator.testing.cluster import UNIX_MS
from coordinator.workflows.actions import Actions
from coordinator.workflows.inspection import inspect
from coordinator.workflows.timeline import with_steps
from tests.coordinator.conversion.stage import Stage, staged
from tests.support.coordinator.world import virtually

START = {"function": "order", "arguments": "[[], {}]"}
STEP = {"branch": "01", "op": "action", "kind": "step", "name": "pay", "status": "succeed", "data": "3"}


class Worker:
    """Sends requests about the workflow `w`."""

    def __init__(self, stage: Stage, name: str) -> None:
        self.stage, self._name = stage, name

    async def __call__(self, route: str, expected: int = 200, **fields) -> dict:
        reply = await self.stage.request(
            route, {"service": "shop", "process": self._name, "gid": "w"} | fields
        )
        assert reply.status == expected, reply.text
        return json.loads(reply.text)

    async def news(self, route: str = "renew", **fields) -> dict:
        return await self(route, patience_ms=5000, **fields)

    async def command(self, do: str, **fields) -> dict:
        return (await self("batch", commands=[{"do": do, "gid": "w", **fields}]))["answers"][0]


@asynccontextmanager
async def workers(outdated: list[str] | None = None):
    """Yield two old workers and a current one, each with a lease."""
    async with staged() as stage:
        object.__setattr__(stage.coordinator.workflows.tools, "outdated_members", lambda: outdated or [])
        old, other, new = (Worker(stage, name) for name in ("old", "other", "new"))
        await old.news(), await other.news(), await new.news("poll")
        yield old, other, new


@virtually
async def test_each_write_may_be_repeated() -> None:
    async with workers() as (old, other, _):
        claimed = await old("begin", **START)
        assert await old("begin", **START) == claimed
        assert await other("begin", **START) == {"status": "busy", "trouble": ""}
        claim = claimed["claim"]
        assert await old("step", claim=claim, **STEP) == await old("step", claim=claim, **STEP)
        await old("step", 409, claim=claim, **STEP | {"data": "4"})
        await old("end", claim=claim, status="succeed", data="5")
        assert (await other("begin", **START))["result"] == "5"
        await other("begin", 409, **START | {"arguments": "[[1], {}]"})


@virtually
async def test_a_takeover_hands_over_the_steps_and_fences_the_first_worker() -> None:
    async with workers() as (old, other, _):
        claim = (await old("begin", **START))["claim"]
        await old("step", claim=claim, **STEP)
        await old("leave")
        assert (await other.news())["free"] == ["w"]
        taken = await other("claim")
        assert taken["start"] == 2 and STEP.items() <= taken["steps"][0].items()
        await old("step", 410, claim=claim, **STEP | {"branch": "02"})
        await old("end", 410, claim=claim, status="succeed", data="1")
        await old("report", 410, claim=claim, trouble="late")
        assert (await old.news(waits=["w"], own=1))["ended"] == ["w"]
        assert (await old.news(waits=["w"]))["ended"] == []  # it only waits for the end


@virtually
async def test_an_event_is_received_once_and_keeps_the_claim() -> None:
    async with workers() as (old, _, new):
        claim = (await old("begin", **START))["claim"]
        assert await old("event", event="paid") == {"data": None}
        await new("send", event="paid", data="3")
        assert (await old.news())["events"] == [["w", "paid"]]
        assert await old("event", event="paid") == {"data": "3"}
        await old("step", claim=claim, **STEP | {"kind": "event", "name": "paid", "data": "[3]"})
        await new("send", event="paid", data="3")
        await new("send", 409, event="paid", data="4")
        assert (await old.news())["events"] == []


@virtually
async def test_the_owner_learns_of_a_cancel_by_claiming_again() -> None:
    async with workers() as (old, other, new):
        claim = (await old("begin", **START))["claim"]
        await new("cancel", data="no need")
        await old("end", 410, claim=claim, status="succeed", data="1")
        assert (await other("claim"))["status"] == "busy"
        assert (await old.news())["free"] == ["w"]
        again = await old("claim")
        assert again["status"] == "aborting" and "no need" in again["rollback_reason"]
        assert (await old.news())["free"] == []
        await old("end", claim=again["claim"], status="failed", data="no need")
        assert (await other("claim"))["status"] == "failed"


@virtually
async def test_a_report_keeps_the_claim_unless_it_halts() -> None:
    async with workers() as (old, other, _):
        claim = (await old("begin", **START))["claim"]
        await old("report", claim=claim, trouble="it fails")
        await old("report", claim=claim, trouble="a bug", stop="here")
        assert await old("claim") == {"status": "busy", "trouble": "a bug"}
        assert (await other("claim"))["start"] == 2


@virtually
async def test_a_workflow_is_halted_once_all_workers_have_given_up() -> None:
    async with workers() as (old, other, new):
        flows = old.stage.coordinator.workflows
        await new("leave")
        for worker, state in (old, "queued"), (other, "halted"):
            claim = (await worker("begin", **START))["claim"]
            await worker("report", claim=claim, trouble="a bug", stop="here")
            assert flows.whereabouts("w").state == state


@virtually
async def test_an_operator_learns_that_the_old_release_is_why_an_action_is_refused() -> None:
    async with workers() as (old, _, new):
        coordinator = old.stage.coordinator
        await old("step", claim=(await old("begin", **START))["claim"], **STEP)
        actions = Actions(coordinator.workflows, await coordinator.get("w"), Operator("ada"))
        with pytest.raises(Conflict, match="only once a worker of this release has run it"):
            await actions.send_message("note", "1", "id")
        await old("leave")
        await new.command("claim")
        with pytest.raises(Conflict, match="it began under a release that kept no journal"):
            await actions.rerun("01")


@virtually
async def test_an_old_worker_never_gets_a_journal() -> None:
    async with workers() as (old, other, new):
        claim = (await old("begin", **START))["claim"]
        await old("leave")
        assert (await new.command("claim"))["entries"][0]["kind"] == "converted"
        await old("step", 410, claim=claim, **STEP)
        await new("leave")
        assert (await other.news())["free"] == []
        assert (await other("claim"))["status"] == (await other("begin", **START))["status"] == "busy"


@virtually
async def test_no_journal_begins_while_a_member_is_outdated() -> None:
    outdated = ["n3"]
    async with workers(outdated) as (old, _, new):
        assert (await new.command("start", **START))["is"] == (await new.command("claim"))["is"] == "busy"
        news = await new.news("poll")
        assert (news["free"], news["outdated"]) == ([], ["n3"])
        assert (await old("claim"))["start"] == 1
        await old("leave")
        outdated.clear()
        assert (await new.news("poll"))["free"] == ["w"]
        assert (await new.command("claim"))["is"] == "claimed"
        await new("leave")
        outdated.append("n4")  # a journal that exists goes on
        assert (await old.news("poll"))["free"] == ["w"]


@virtually
async def test_operators_see_the_steps_of_both_workers_and_how_long_a_wait_took() -> None:
    async with workers() as (old, _, new):
        await old("step", claim=(await old("begin", **START))["claim"], **STEP)
        await old("leave")
        claimed = await new.command("claim")
        wait = {"kind": "wait", "id": "02", "type": "event", "name": "paid", "began": UNIX_MS}
        await new.command("append", claim=claimed["claim"], seen=claimed["length"], number=1, entries=[wait])
        await asyncio.sleep(3)
        await new("send", event="paid")
        flows = new.stage.coordinator.workflows
        found = await inspect(flows, (await records.read(flows.tools.kv, "w")).transaction)
        _, timeline = with_steps(found.transaction, found.story.steps, [], is_hidden=False)
        assert [(each.node, each.duration_ms // 1000) for each in timeline] == [("old", 0), ("new", 3)]
