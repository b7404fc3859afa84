"""Code that can mean two things gets one warning, with the remedy."""

from __future__ import annotations

import pytest
from pydantic import BaseModel, computed_field

from quorumlog import Run
from quorumlog.transactions import to_payload
from tests.library.workflows.world import World, outcome, running, virtually

pytestmark = pytest.mark.parametrize("is_remedied", [False, True])


@virtually
async def test_a_retry_sends_a_message_without_an_id(world: World, diary, caplog, is_remedied: bool) -> None:
    diary.errors["sent"] = [ConnectionError(), ConnectionError()]

    async def invoice(run: Run) -> None:
        await run.event("never")

    async with running(world, invoice, service="billing") as sink:

        async def forward() -> None:
            await sink.send_message("a", "payment", 10, **{"message_id": "1"} if is_remedied else {})
            assert diary.lines or not caplog.text
            diary.write("sent")

        async def order(run: Run) -> None:
            await run.step(forward)

        await sink.start("a")
        await outcome(world, order)
    assert caplog.text.count("pass `message_id=`") == (not is_remedied)


def test_a_model_refuses_its_computed_field(caplog, is_remedied: bool) -> None:
    class Line(BaseModel, extra="ignore" if is_remedied else "forbid"):
        @computed_field
        def total(self) -> int:
            return 6

    assert to_payload(Line()) == to_payload(Line()) == '{"total": 6}'
    assert caplog.text.count("round_trip=True") == (not is_remedied)
    Line.model_validate_json(to_payload(Line().model_dump(mode="json", round_trip=True)))
