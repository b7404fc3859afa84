"""A FastAPI service that is also the worker of its workflows. Each order waits for its payment, an event."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvicorn
from fastapi import FastAPI

from quorumlog import Refused, Run, Workflows

flows = Workflows("api shop")


@flows.workflow
async def order(run: Run, kilos: int) -> str:
    try:
        payment = await run.event("paid", timeout_s=3600)
    except TimeoutError:
        raise Refused("not paid within an hour") from None
    return f"a parcel of {kilos} kg for {payment['euros']} euros"


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with flows:  # this process is a worker for as long as it serves requests
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{gid}")
async def place(gid: str, kilos: int) -> str:
    await order.start(gid, kilos)
    return "waiting for the payment"


@app.post("/orders/{gid}/pay")
async def pay(gid: str, kilos: int) -> str:
    await order.send(gid, "paid", {"euros": 2 * kilos})
    return await order.run(gid, kilos)  # it has started already, so this only waits for its result


if __name__ == "__main__":
    uvicorn.run(app, host="127.0.0.1", port=8096)
