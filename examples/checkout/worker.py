"""The checkout as a workflow, and the worker that runs it. The PG... variables name the database."""

import asyncio
from dataclasses import dataclass

from psycopg import AsyncConnection, AsyncCursor

from quorumlog import Refused, Retry, Run, Workflows

flows = Workflows("checkout")


@dataclass
class Order:
    id: str
    euros: int
    card: str


async def connect() -> AsyncConnection:
    return await AsyncConnection.connect()  # a pool or an SQLAlchemy engine works too


async def accept(cursor: AsyncCursor, order: Order) -> None:
    await cursor.execute("UPDATE orders SET state = 'accepted' WHERE id = %s", [order.id])


async def cancel(cursor: AsyncCursor, order: Order) -> None:
    await cursor.execute("UPDATE orders SET state = 'cancelled' WHERE id = %s", [order.id])


async def ship(cursor: AsyncCursor, order: Order) -> None:
    await cursor.execute("UPDATE orders SET state = 'shipped' WHERE id = %s", [order.id])


async def charge(order: Order) -> None:
    """Stands for a call to a payment provider, which would get `order.id` as its idempotency key."""
    print(f"{order.id}: charging {order.euros} euros", flush=True)
    if order.card == "hangs":
        await asyncio.sleep(3600)


async def refund(order: Order) -> None:
    print(f"{order.id}: refunding whatever was charged", flush=True)


@flows.workflow
async def checkout(run: Run, order: Order) -> None:
    await run.transaction(connect, accept, order, undo=cancel)
    await run.set_progress("payment")
    await run.step(charge, order, undo=refund, timeout_s=2, retry=Retry(attempts=2))
    await run.set_progress("approval")
    try:
        is_approved = await run.receive("approval", timeout_s=3 * 24 * 3600, returns=bool)
    except TimeoutError:
        raise Refused("not approved within three days") from None
    if not is_approved:
        raise Refused("not approved")
    await run.transaction(connect, ship, order)
    await run.set_progress("done")


if __name__ == "__main__":
    asyncio.run(flows.serve())
