"""A worker for invoices that are paid in parts, and for meters that count forever. customer.py uses it."""

import asyncio

from quorumlog import Retry, Run, StepFailed, Workflows

flows = Workflows("billing")


async def mail_receipt(invoice_id: str) -> None:
    await asyncio.sleep(3600)  # the mail server hangs


@flows.workflow
async def invoice(run: Run, euros: int) -> str:
    paid = 0
    while paid < euros:
        await run.set_progress({"paid": paid})
        paid += await run.receive("payment", returns=int)
    try:
        await run.step(mail_receipt, run.id, timeout_s=0.5, retry=Retry(attempts=2))
    except StepFailed as error:
        return f"paid, but {error}"
    return "paid"


@flows.workflow
async def meter(run: Run, total: int) -> None:
    for _ in range(100):
        total += await run.receive("reading", returns=int)
        await run.set_progress(total)
    await run.continue_as_new(total)


if __name__ == "__main__":
    asyncio.run(flows.serve())
