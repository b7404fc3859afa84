"""How workflows begin while answers are slow or get lost, and several callers begin the same one."""

from __future__ import annotations

import asyncio

import pytest

from quorumlog import OutcomeUnknown, Rejected, Run, Unavailable
from quorumlog.workflows.journal import Found
from tests.coordinator.world import virtually
from tests.library.workflows.test_execution import Diary, order_of, running
from tests.library.workflows.world import Process, World

begin = Process.begin


@virtually
async def test_a_workflow_runs_also_if_its_caller_left_while_it_began(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def begin_slowly(*arguments: object) -> Found:
        found = await begin(*arguments)
        await asyncio.sleep(2)
        return found

    monkeypatch.setattr(Process, "begin", begin_slowly)
    diary = Diary()
    async with running(World(), order_of(diary, "a")) as order:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await order.start("1")
        await asyncio.sleep(10)
    assert diary.lines == ["a"]


@pytest.mark.parametrize("method", ["start", "run"])
@virtually
async def test_a_workflow_runs_also_if_the_answer_was_lost_when_it_began(
    monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    async def begin_unheard(process: Process, gid: str, *arguments: object) -> Found:
        await begin(process, gid, *arguments)
        raise OutcomeUnknown(gid, "no answer")

    monkeypatch.setattr(Process, "begin", begin_unheard)
    diary = Diary()
    async with running(World(), order_of(diary, "a")) as order:
        with pytest.raises(OutcomeUnknown):
            await getattr(order, method)("1")
        await asyncio.sleep(10)
    assert diary.lines == ["a"]


@virtually
async def test_all_who_begin_a_workflow_learn_that_it_has_not_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    async def begin_not(process: Process, gid: str, *arguments: object) -> Found:
        await asyncio.sleep(1)
        raise Unavailable(gid, "no node answers")

    monkeypatch.setattr(Process, "begin", begin_not)
    async with running(World(), order_of(Diary())) as order:
        begun = await asyncio.gather(order.start("1"), order.start("1"), return_exceptions=True)
    assert [type(error) for error in begun] == [Unavailable] * 2


@virtually
async def test_a_late_answer_does_not_begin_a_workflow_again(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [0.1, 5.0]

    async def begin_slowly(*arguments: object) -> Found:
        found = await begin(*arguments)
        await asyncio.sleep(answers.pop(0))
        return found

    monkeypatch.setattr(Process, "begin", begin_slowly)
    diary = Diary()
    async with running(World(), order_of(diary, "a")) as order:
        await asyncio.gather(order.start("1"), order.start("1"))
        await asyncio.sleep(5)
    assert diary.lines == ["a"]


@virtually
async def test_a_wrong_request_does_not_refuse_a_right_one_at_the_same_time() -> None:
    async def order(run: Run, item: str) -> str:
        return item

    async with running(World(), order) as flow:
        await flow.run("1", "apple")
        pear, apple = await asyncio.gather(
            flow.run("1", "pear"), flow.run("1", "apple"), return_exceptions=True
        )
    assert (type(pear), apple) == (Rejected, "apple")


@virtually
async def test_who_begins_a_workflow_while_the_process_ends_is_told_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Process, "begin", lambda *arguments: asyncio.sleep(10**6))
    async with running(World(), order_of(Diary())) as order:
        begun = [asyncio.create_task(method("1")) for method in (order.start, order.run)]
        await asyncio.sleep(1)
    for task in begun:
        with pytest.raises(RuntimeError, match="shop do not run"):
            await task
