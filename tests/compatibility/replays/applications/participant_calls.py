"""A FastAPI participant with a background task gets duplicate, refused and late calls over plain HTTP."""

import os
import threading

import requests
import uvicorn
from fastapi import BackgroundTasks, FastAPI

from quorumlog import Refused, fastapi_participant
from tests.compatibility.replays.applications._shop import URL, book, connect, create_tables, ledger, until

api, receipts = FastAPI(), []


@api.post("/{what}")
@fastapi_participant(connect)
def pay(cursor, amount: int, what: str, tasks: BackgroundTasks):
    book(cursor, f"{what} {amount}")
    tasks.add_task(receipts.append, f"{what} {amount}")
    if amount > 100:
        raise Refused("over the limit")
    return {"paid": amount}


create_tables()
server = uvicorn.Server(uvicorn.Config(api, host="127.0.0.1", port=int(os.environ["PORT"]), access_log=False))
thread = threading.Thread(target=server.run, daemon=True)
thread.start()
until(lambda: server.started)
calls = {1: "action action compensate compensate", 2: "compensate action", 500: "action action compensate"}
for amount, operations in calls.items():
    for op in operations.split():
        query = {"gid": amount, "trans_type": "saga", "branch_id": "01", "op": op}
        response = requests.post(f"{URL}/{op}", params=query, json=amount, timeout=60)
        print(op, amount, response.status_code, response.ok and response.json())
server.should_exit = True
thread.join()
print(ledger(), "receipts:", sorted(receipts))
