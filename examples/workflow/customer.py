"""Pays an invoice of billing.py in two parts. This process has none of the workflow's code."""

import asyncio

from quorumlog import WorkflowClient


async def main() -> None:
    async with WorkflowClient("billing") as billing:
        await billing.start("invoice", "invoice-1", 100)
        await billing.send_message("invoice-1", "payment", 40, message_id="transfer-7")
        await billing.send_message("invoice-1", "payment", 40, message_id="transfer-7")  # a duplicate
        await billing.send_message("invoice-1", "payment", 60, message_id="transfer-8")
        print(await billing.result("invoice-1"))
        print(await billing.progress("invoice-1"))


if __name__ == "__main__":
    asyncio.run(main())
