"""A deploy inserts a fraud check. Do the orders that are running survive it? `pytest test_deploy.py`"""

import pytest

from quorumlog import Run, Workflows
from quorumlog.testing import across_deploy


def check_fraud(order_id: str) -> None: ...
def charge(order_id: str) -> None: ...
def refund(order_id: str) -> None: ...
def ship(order_id: str) -> None: ...


def deployed():  # in a project, import the last release's module under another name
    @Workflows("shop").workflow
    async def order(run: Run) -> None:
        await run.step(charge, run.id, undo=refund)
        await run.receive("approval")
        await run.step(ship, run.id)

    return order


def test_an_inserted_step_leaves_orders_stuck() -> None:
    @Workflows("shop").workflow
    async def order(run: Run) -> None:
        await run.step(check_fraud, run.id)
        await run.step(charge, run.id, undo=refund)
        await run.receive("approval")
        await run.step(ship, run.id)

    with pytest.raises(AssertionError, match="step 01 was step charge, and now it is step check_fraud"):
        across_deploy(deployed(), order, messages={"approval": [True]})


def test_with_a_patch_all_orders_finish() -> None:
    @Workflows("shop").workflow
    async def order(run: Run) -> None:
        if await run.patched("fraud-check"):
            await run.step(check_fraud, run.id)
        await run.step(charge, run.id, undo=refund)
        await run.receive("approval")
        await run.step(ship, run.id)

    across_deploy(deployed(), order, messages={"approval": [True]})
