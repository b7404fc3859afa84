"""The benchmark transaction of coordinator.py, as a DBOS workflow.

    python -m bench.dbos_application DATABASE_URL STEPS PARTICIPANT_PORT

Requires DBOS. The project itself need not be installed.
"""

import asyncio
import sys
import uuid

from dbos import DBOS, SetWorkflowID

from bench.application import ParticipantClient, run_loads


async def main(database: str, steps: int, port: int) -> None:
    DBOS(config={"name": "bench", "system_database_url": database, "log_level": "WARNING"})
    participant = ParticipantClient(port)

    @DBOS.step()
    async def call(path: str) -> str:
        return await participant.call(path)

    @DBOS.workflow()
    async def order(number: int) -> str:
        answer = ""
        for _ in range(steps):
            answer = await call("/do")
        return answer

    prefix = uuid.uuid4()

    async def work(number: int) -> None:
        with SetWorkflowID(f"{prefix}-{number}"):
            await order(number)

    DBOS.launch()
    await run_loads(work)
    DBOS.destroy()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], *map(int, sys.argv[2:])))
