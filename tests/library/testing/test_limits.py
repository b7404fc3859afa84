"""A test has the outcomes and the limits of a cluster."""

import pytest

from quorumlog import Refused, Rejected, Run, Workflows, testing
from quorumlog._protocol.machine import EVENT_BYTES_MAX

flows = Workflows("shop")


@flows.workflow
async def measure(run: Run) -> int:
    return len(await run.event("document"))


def test_a_refusal_without_a_message_is_a_rollback() -> None:
    async def take() -> None:
        raise Refused

    @Workflows("shop").workflow
    async def order(run: Run) -> None:
        await run.step(take)

    testing.everywhere(order, check=lambda outcome: bool(outcome.rolled_back))


def test_the_largest_event_is_delivered() -> None:
    size = EVENT_BYTES_MAX - len('""')
    testing.everywhere(measure, events={"document": "x" * size}, check=lambda end: end.result == size)


@pytest.mark.parametrize("sent", ["events", "messages"])
def test_a_larger_one_is_refused(sent: str) -> None:
    with pytest.raises(ValueError, match=f"bytes as JSON, over the limit of {EVENT_BYTES_MAX}"):
        testing.everywhere(measure, check=print, **{sent: {"document": ["x" * EVENT_BYTES_MAX]}})


@pytest.mark.slow
def test_a_step_cannot_send_a_larger_one() -> None:
    async def send() -> str:
        try:
            await measure.send("test-1", "document", "x" * EVENT_BYTES_MAX)
        except Rejected as error:
            return str(error)
        return "sent"

    @flows.workflow
    async def sender(run: Run) -> str:
        return await run.step(send)

    outcomes: list[testing.Outcome] = []
    testing.everywhere(sender, check=outcomes.append)
    assert f"bytes as JSON, over the limit of {EVENT_BYTES_MAX}" in outcomes[0].result
