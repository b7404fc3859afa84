"""The web process of the checkout. It saves orders and starts their workflows, but runs none."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvicorn
from fastapi import FastAPI, HTTPException
from worker import Order, checkout, connect

from quorumlog import Rejected, WorkflowClient, WorkflowNotFound, outbox

workflows = WorkflowClient("checkout")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with await connect() as db:
        await db.execute("CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, euros int, state text)")
    await outbox.create_table(connect)
    async with workflows, outbox.Relay(connect):
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{number}", status_code=202)
async def place(number: int, euros: int, card: str) -> str:
    order = Order(f"order-{number}", euros, card)
    async with await connect() as db:  # commits the order and its start, or neither
        added = await db.execute(
            "INSERT INTO orders VALUES (%s, %s, 'placed') ON CONFLICT DO NOTHING", [order.id, euros]
        )
        if not added.rowcount:
            raise HTTPException(409, "this order exists")
        await workflows.start_in_transaction(db, checkout, order.id, order)
    return "thank you"


@app.get("/orders/{number}")
async def status(number: int) -> dict[str, str | None]:
    async with await connect() as db:
        found = await db.execute("SELECT state FROM orders WHERE id = %s", [f"order-{number}"])
        row = await found.fetchone()
    if row is None:
        raise HTTPException(404, "no such order")
    try:
        progress = await workflows.progress(f"order-{number}")
    except WorkflowNotFound:  # its start is still in the outbox, or it ended long ago
        progress = None
    return {"state": row[0], "progress": progress}


@app.post("/orders/{number}/approval", status_code=202)
async def decide(number: int, approved: bool) -> str:
    try:
        await workflows.send_message(f"order-{number}", "approval", approved, message_id="decision")
    except Rejected as error:  # it has not begun, has ended, or was decided otherwise
        raise HTTPException(409, str(error)) from None
    return "noted"


if __name__ == "__main__":
    uvicorn.run(app, host="127.0.0.1", port=8097, log_level="warning")
