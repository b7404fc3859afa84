"""The benchmark transaction of coordinator.py, as a durable function.

QUORUMLOG_COORDINATOR=URL,... python -m bench.workflows_application STEPS PARTICIPANT_PORT
"""

import asyncio
import sys
import uuid

from bench.application import ParticipantClient, run_loads
from quorumlog import Run, Workflows


async def main(steps: int, port: int) -> None:
    flows = Workflows("bench")
    participant = ParticipantClient(port)

    @flows.workflow
    async def order(run: Run, number: int) -> str:
        answer = ""
        for _ in range(steps):
            answer = await run.step(participant.call, "/do")
        return answer

    prefix = uuid.uuid4()

    async def work(number: int) -> None:
        await order.run(f"{prefix}-{number}", number)

    async with flows:
        await run_loads(work)


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
