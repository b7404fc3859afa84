"""A workflow whose step is a PostgreSQL transaction, through asyncpg. Each order takes effect exactly once.

python postgres.py postgresql://user@host/database ID KILOS
"""

import asyncio
import sys
from collections.abc import Awaitable

import asyncpg

from quorumlog import Refused, Run, Workflows

DATABASE, ID, KILOS = sys.argv[1:]
flows = Workflows("apples")


def connect() -> Awaitable[asyncpg.Connection]:
    return asyncpg.connect(DATABASE)  # a pool or an SQLAlchemy engine works too


async def sell(connection: asyncpg.Connection, kilos: int) -> int:
    left = await connection.fetchval(
        "UPDATE harvest SET kilos = kilos - $1 WHERE kilos >= $1 RETURNING kilos", kilos
    )
    if left is None:
        raise Refused("sold out")
    return left


@flows.workflow
async def order(run: Run, kilos: int) -> str:
    left = await run.transaction(connect, sell, kilos)
    return f"{left} kg are left"


async def main() -> None:
    connection = await connect()
    await connection.execute("CREATE TABLE IF NOT EXISTS harvest AS SELECT 10 AS kilos")
    await connection.close()
    async with flows:
        print(await order.run(ID, int(KILOS)))


if __name__ == "__main__":
    asyncio.run(main())
