"""A service in three versions, by the variable DEPLOY: the old one, a "wrong" one, and that made "right".

As a script, it brings each workflow to its wait. Steps and cleanup code append to the file `effects`.
A comment such as `# at: removed` marks the line that the check names for a function.
"""

import asyncio
import os
import sys
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from quorumlog import Refused, Run, SyncRun, SyncWorkflows, WorkflowClient, Workflows

DEPLOY = os.environ.get("DEPLOY", "")
IS_WRONG = DEPLOY == "wrong"

flows = Workflows("shop", suspend_after_s=0.01)
blocking = SyncWorkflows("depot", suspend_after_s=0.01)
troubled = Workflows("troubled")
unused = Workflows("shpo")
client = WorkflowClient("shop")


def note(effect: str) -> None:
    with Path("effects").open("a") as file:
        file.write(f"{effect}\n")


@contextmanager
def reserved():
    try:
        yield
    finally:
        note("cleanup")


@dataclass
class Receipt:
    euros: int


@dataclass
class TaxedReceipt:
    euros: int
    tax: int


Paid = TaxedReceipt if IS_WRONG else Receipt


@dataclass
class Coupon:
    code: str = "none"


@dataclass
class RenamedCoupon:
    name: str = "none"


Discount = RenamedCoupon if IS_WRONG else Coupon


def find_coupon() -> Discount:
    return Coupon("spring")


def reserve(*_: object) -> None:
    note("reserve")


def charge(*_: object) -> None:
    note("charge")


def check_fraud() -> None:
    note("check_fraud")


def pay() -> Paid:
    return Receipt(3)


def refuse() -> None:
    raise Refused("no")


def large() -> str:
    return "x" * 390_000


async def hang(*_: object) -> None:
    note("hang")
    await asyncio.Event().wait()


async def wait(run: Run) -> None:
    await run.event("go")


@flows.workflow
async def unchanged(run: Run) -> None:
    print("noise")
    with reserved():
        await run.step(reserve, undo=charge)
        await run.event("go", timeout_s=3600)


@flows.workflow
async def a_timeout(run: Run) -> None:
    """Its timer is due while later workflows are replayed."""
    with reserved():
        await asyncio.wait_for(run.event("go"), 0.1 if DEPLOY else 3600)


@flows.workflow
async def b_slow(run: Run) -> None:
    await run.step(reserve)
    await asyncio.sleep(0.15 if DEPLOY else 0)
    await wait(run)


@flows.workflow
async def removed(run: Run) -> None:
    with reserved():
        if not IS_WRONG and not (DEPLOY and await run.patched("no-reservation")):
            await run.step(reserve)
        await run.step(charge)  # at: removed
        await wait(run)


@flows.workflow
async def unpatched(run: Run) -> None:
    with reserved():
        if IS_WRONG or (DEPLOY and await run.patched("fraud-check")):
            await run.step(check_fraud)  # at: unpatched
        await run.step(charge)
        await wait(run)


@flows.workflow  # at: shortened
async def shortened(run: Run) -> None:
    await run.step(charge)
    if not IS_WRONG:
        await wait(run)


@flows.workflow
async def new_result(run: Run) -> None:
    with reserved():
        await run.step(pay)  # at: new_result
        await wait(run)


@flows.workflow(at_once=1)  # at: new_argument
async def new_argument(run: Run, receipt: Paid) -> None:
    await wait(run)


async def renamed(run: Run) -> None:
    await wait(run)


if not IS_WRONG:
    flows.workflow(renamed)


@flows.workflow
async def bug(run: Run) -> None:
    await run.step(charge)
    if IS_WRONG:
        {}[run.id]  # at: bug
    await wait(run)


@flows.workflow
async def branches(run: Run) -> None:
    async def first(run: Run) -> None:
        await run.step(check_fraud if IS_WRONG else charge)  # at: branches
        await wait(run)

    with reserved():
        await run.gather(wait, first)


@flows.workflow
async def stalled(run: Run) -> None:
    """The new code runs in sequence what the old one asked for at once."""
    if IS_WRONG:
        await run.event("go")  # at: stalled
    await asyncio.gather(run.event("go"), run.step(charge))


@flows.workflow
async def parent(run: Run) -> None:
    await client.start("child", "sibling")
    await child.run("child")


@flows.workflow
async def child(run: Run) -> None:
    await wait(run)


@flows.workflow
async def in_step(run: Run) -> None:
    await run.step(hang, undo=charge)


@flows.workflow
async def rolling_back(run: Run) -> None:
    await run.step(reserve, undo=None if IS_WRONG else charge)  # at: rolling_back
    await run.step(charge, undo=hang)
    await run.step(refuse)


@flows.workflow
async def lost_undo(run: Run) -> None:
    await run.step(reserve, undo=None if IS_WRONG else charge)  # at: lost_undo
    await wait(run)


@flows.workflow
async def new_price(run: Run) -> None:
    await run.step(charge, 1_200 if IS_WRONG else 1_000)  # at: new_price
    await wait(run)


@flows.workflow
async def new_field(run: Run) -> None:
    await run.step(charge, await run.step(find_coupon))  # at: new_field
    await wait(run)


@flows.workflow
async def tainted(run: Run) -> None:
    price = 1_200 if IS_WRONG else 1_000
    await run.step(charge, price)
    await run.step(hang, price, undo=charge)  # at: tainted


@flows.workflow
async def long(run: Run) -> None:
    for _ in range(12):
        await run.step(large)
    await run.step(check_fraud if IS_WRONG else charge)  # at: long
    await wait(run)


@flows.workflow
async def broken(run: Run) -> None:
    await run.step(charge)
    if DEPLOY != "right":
        raise KeyError("old")  # at: broken
    await wait(run)


def decline() -> None:
    raise Refused("no")


@flows.workflow
async def uncaught(run: Run) -> None:
    with suppress(*() if IS_WRONG else (Refused,)):
        await run.step(decline)  # at: uncaught
    await run.step(hang)


@flows.workflow
async def new_call(run: Run) -> None:
    if IS_WRONG:
        await child.start("announcement")  # at: new_call
    await run.step(charge)
    await wait(run)


@blocking.workflow
def packed(run: SyncRun) -> None:
    with reserved():
        run.gather(lambda run: run.step(reserve), lambda run: run.step(charge))
        shipped.run("shipped")


@blocking.workflow
def shipped(run: SyncRun) -> None:
    with reserved():
        run.step(check_fraud if IS_WRONG else charge)  # at: shipped
        run.event("go")


@blocking.workflow
def billed(run: SyncRun) -> None:
    with reserved():
        run.step(pay)  # at: billed
        run.event("go")


ONE_AT_A_TIME = asyncio.Semaphore(1 if DEPLOY else 10)


@troubled.workflow
async def exclusive(run: Run) -> None:
    async with ONE_AT_A_TIME:
        await wait(run)


@troubled.workflow
async def blocks(run: Run) -> None:
    time.sleep(3600 if DEPLOY else 0)  # at: blocks  # noqa: ASYNC251
    await wait(run)


@troubled.workflow
async def awaits(run: Run) -> None:
    await asyncio.sleep(3600 if DEPLOY else 0)  # at: awaits
    await wait(run)


@troubled.workflow
async def exits(run: Run) -> None:
    if DEPLOY:
        sys.exit(0)
    await wait(run)


if DEPLOY:  # as in the module of a WSGI application
    blocking.open()
    billed.unschedule("nightly")


async def begin() -> None:
    async with flows, troubled:
        for name in flows._functions.keys() - {"child", "new_argument"}:
            await client.start(name, name)
        await bug.start("bug-2")
        for gid in "new_argument", "new_argument-queued":
            await new_argument.start(gid, Receipt(3))
        for flow, count in (exclusive, 2), (blocks, 4), (awaits, 1), (exits, 1):
            for number in range(count):
                await flow.start(f"{flow.name}-{number}")
        await asyncio.to_thread(sys.stdin.read)
        os._exit(0)


if __name__ == "__main__":
    packed.start("packed")
    billed.start("billed")
    asyncio.run(begin())
