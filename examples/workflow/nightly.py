"""Count the apples every night. However many workers run this program, each night starts one workflow.

python nightly.py [SCHEDULE], such as "@every 1s"
"""

import asyncio
import sys

from quorumlog import Run, Schedule, Workflows

flows = Workflows("stocktaking")


async def count(day: str) -> int:
    print(f"counting the apples of {day}")
    return 10


@flows.workflow
async def stocktaking(run: Run) -> int:
    due = run.due or await run.now()
    return await run.step(count, f"{due:%Y-%m-%d}")


async def main(when: str) -> None:
    async with flows:
        await stocktaking.schedule("nightly", Schedule(when, zone="Europe/Berlin"))
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:] or ["30 3 * * *"]))
