"""The worker of waiting_workflows.py.

QUORUMLOG_COORDINATOR=URL,... python -m bench.waiting_application
"""

import asyncio

from quorumlog import Run, Workflows

SERVICE = "bench"
TIMEOUT_S = 30 * 86_400


async def reserve(number: int) -> int:
    return number


async def order(run: Run, number: int) -> str:
    await run.step(reserve, number)
    return await run.receive("approval", timeout_s=TIMEOUT_S, returns=str)


async def main() -> None:
    flows = Workflows(SERVICE)
    flows.workflow(order)
    async with flows:
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
