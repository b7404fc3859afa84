"""What travels beside JSON: the shape of a message or an event, and the class of a child's refusal."""

import asyncio
import json
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, PrivateAttr

from quorumlog import Refused, RolledBack, Run, Workflows
from quorumlog._protocol import commands
from quorumlog._protocol.entries import FORMAT_SHAPES, FORMAT_VALUES
from quorumlog.testing import everywhere, run_once
from quorumlog.values import from_message, to_json
from quorumlog.workflows.calls.requests import message_fields
from quorumlog.workflows.replay import replay
from quorumlog.workflows.worker import worker
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.stories import get, story
from tests.library.workflows.world import PATIENCE_S, Process, World, until, virtually

MORNING = datetime(2027, 3, 10, 9, tzinfo=ZoneInfo("Europe/Oslo"))


class Change(BaseModel):
    name: str | None = None
    address: str | None = None
    meeting: datetime | None = None
    _notes: dict = PrivateAttr(default_factory=dict)


CHANGE = Change(name="Kari", meeting=MORNING)


def look_at(change: Change) -> list:
    return [sorted(change.model_fields_set), (change.meeting + timedelta(weeks=4)).isoformat()]


AS_SENT = look_at(CHANGE)
AS_JSON = look_at(Change.model_validate_json(CHANGE.model_dump_json()))


def received(value: Any, annotation: Any) -> Any:
    fields = message_fields("change", value, "1")
    assert fields["data"] == to_json(value, "it")
    return from_message(fields["data"], fields.get("shape", ""), annotation)


@contextmanager
def release_0_14_0():
    """Make the workers behave like those that know no metadata."""
    with (
        patch.object(worker, "FORMAT", FORMAT_SHAPES),
        patch.object(replay.Replay, "_applies_metadata", return_value=False),
    ):
        yield


# --- shapes -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        ([CHANGE, Change(address=None), CHANGE], list[Change]),
        ({7: CHANGE, 8: Change()}, dict[int, Change]),
        ({MORNING: 1}, dict[datetime, int]),
        ((MORNING, MORNING.astimezone(UTC)), tuple[datetime, datetime]),
        (datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo")), datetime),
    ],
)
def test_a_message_keeps_its_unset_fields_and_its_zones(value: Any, annotation: Any) -> None:
    copy = received(value, annotation)
    assert (repr(copy), copy) == (repr(value), value)
    if isinstance(value, list):
        assert [each.model_fields_set for each in copy] == [each.model_fields_set for each in value]


def test_a_shape_needs_returns_and_never_moves_an_instant() -> None:
    assert received(CHANGE, Any) == CHANGE.model_dump(mode="json")
    in_utc = Annotated[datetime, AfterValidator(lambda at: at.astimezone(UTC))]
    assert repr(received(MORNING, in_utc)) == repr(MORNING.astimezone(UTC))


def test_a_value_that_was_sent_stays_set_if_items_are_moved() -> None:
    by_name = Annotated[list[Change], AfterValidator(lambda changes: sorted(changes, key=lambda c: c.name))]
    changes = received([Change(name="b", address="Oslo"), Change(name="a")], by_name)
    assert changes[1].model_dump(exclude_unset=True) == {"name": "b", "address": "Oslo"}


def test_a_shape_shows_nothing_that_the_json_leaves_out() -> None:
    change = Change()
    change._notes["hunter2"] = MORNING
    assert "hunter2" not in str(message_fields("change", change, "1"))


@pytest.mark.parametrize(
    "shape", ["{", "[]", '{"as": "tuple"}', '{"lost": 1}', '{"parts": [[{"zone": "No/Where"}, null]]}']
)
def test_a_foreign_shape_changes_no_value(shape: str) -> None:
    assert from_message(to_json([MORNING], "it"), shape, list[datetime]) == [MORNING]


def test_a_value_whose_shape_is_too_large_is_still_sent(monkeypatch, caplog) -> None:
    monkeypatch.setattr(commands, "SHAPE_BYTES_MAX", 10)
    assert "shape" not in message_fields("change", CHANGE, "1") and "plain JSON" in caplog.text


async def update(run: Run) -> list:
    seen = look_at(await run.receive("change", returns=Change))
    await run.step(lambda: None)
    await run.event("go")
    return seen


def test_the_test_kit_delivers_shapes() -> None:
    flow = Workflows("shop").workflow(update)
    assert run_once(flow, messages={"change": [CHANGE]}, events={"go": None}) == AS_SENT


@pytest.mark.usefixtures("early_suspension")
@virtually
async def test_an_event_keeps_its_shape_in_the_next_round_and_equals_its_json(world: World) -> None:
    async def rounds(run: Run, number: int) -> list:
        seen = look_at(await run.event("change", returns=Change))
        await run.sleep(30)
        return seen if number else await run.continue_as_new(1)

    async with connected(world) as shop, serving(world, rounds):
        await shop.start(rounds, "1", 0)
        await shop.send("1", "change", CHANGE)
        await shop.send("1", "change", CHANGE.model_dump(mode="json"))
        assert await shop.result("1") == AS_SENT
        too_large = {"gid": "1", "event": "other", "data": "1", "shape": "x" * 2_000}
        assert (await world.request("send", json.dumps(too_large))).status == 400


@pytest.mark.parametrize("has_received", [True, False])
@virtually
async def test_a_workflow_of_release_0_14_0_keeps_what_it_has_received(world: World, has_received) -> None:
    async with connected(world) as shop:
        with release_0_14_0():
            async with serving(world, update):
                await shop.start(update, "1")
                await asyncio.sleep(1)
                if has_received:
                    await shop.send_message("1", "change", CHANGE, message_id="1")
                    await until(lambda: world.journal("1", "done"))
        await shop.send_message("1", "change", CHANGE, message_id="1")
        async with serving(world, update):
            await asyncio.sleep(1)
        assert (world.state("1").format == FORMAT_VALUES) is not has_received
        async with serving(world, update):
            await shop.send("1", "go")
            assert await shop.result("1") == (AS_JSON if has_received else AS_SENT)


# --- a child's refusal --------------------------------------------------------------------------------------


class VisaDenied(Refused):
    def __init__(self, passport: str) -> None:
        super().__init__("no visa")
        self.passport = passport


def agency(child_service: Workflows | None = None):
    flows = Workflows("shop", patience_s=PATIENCE_S)

    @(child_service or flows).workflow
    async def visa(run: Run) -> None:
        await run.sleep(20)
        raise VisaDenied("N-4711") from KeyError("Oslo")

    @flows.workflow
    async def trip(run: Run) -> str:
        try:
            await run.step(visa.run, f"{run.id}-visa")
        except VisaDenied as refusal:
            seen = f"{refusal.passport} {type(refusal.__cause__).__name__}"
        except Refused as refusal:
            seen = str(refusal)
        await run.event("go")
        return seen

    return flows, trip


async def begin_trip(world: World) -> None:
    flows, trip = agency()
    async with Process(world, flows):
        await trip.start("1")
        await until(lambda: world.journal("1", "wait"))


async def finish_trip(world: World) -> str:
    flows, trip = agency()
    async with Process(world, flows):
        await trip.send("1", "go")
        return await trip.result("1")


@pytest.mark.parametrize(("suspend_after_s", "kind"), [(99, "refused"), (1, "ended")])
@virtually
async def test_a_childs_refusal_keeps_its_class(world: World, monkeypatch, suspend_after_s, kind) -> None:
    monkeypatch.setitem(Workflows.__init__.__kwdefaults__, "suspend_after_s", suspend_after_s)
    await begin_trip(world)
    assert world.journal("1", kind) and world.state("1").format == FORMAT_VALUES
    for gid in ("1", "1-visa"):
        shown = json.dumps([await story(world, gid=gid), await get(world, f"/v1/transactions/{gid}")])
        assert "N-4711" not in shown and "VisaDenied" not in shown
    assert await finish_trip(world) == "N-4711 KeyError"
    async with connected(world) as shop:
        with pytest.raises(RolledBack) as raised:
            await shop.result("1-visa")
        assert "N-4711" not in str(vars(raised.value))


@pytest.mark.parametrize(
    "parent", [release_0_14_0, lambda: patch.object(replay, "can_decode", lambda _: False)]
)
@virtually
async def test_a_parent_that_went_on_without_the_class_never_gets_it(world: World, parent) -> None:
    with parent():
        await begin_trip(world)
    assert await finish_trip(world) == "no visa"


@pytest.mark.parametrize("suspend_after_s", [1, 99])
@virtually
async def test_another_service_names_no_class(world: World, monkeypatch, suspend_after_s: int) -> None:
    monkeypatch.setitem(Workflows.__init__.__kwdefaults__, "suspend_after_s", suspend_after_s)
    embassy = Workflows("embassy", patience_s=PATIENCE_S)
    flows, trip = agency(embassy)
    async with Process(world, embassy), Process(world, flows):
        await trip.start("1")
        await trip.send("1", "go")
        assert await trip.result("1") == "no visa"


@pytest.mark.slow
def test_the_class_survives_every_crash() -> None:
    def check(outcome) -> None:
        assert outcome.result in ("N-4711 KeyError", None, "refusal injected by the test")

    everywhere(agency()[1], events={"go": None}, check=check)
