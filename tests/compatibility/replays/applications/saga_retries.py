"""Sagas that succeed or are refused come again: unchanged, with a new request id, or with a new price."""

from uuid import uuid4

from quorumlog import Saga, SyncCoordinator
from tests.compatibility.replays.applications._shop import URL, final_status, ledger, reporting, serve

serve()
for price in (30, 500):
    for attempt, changed in {
        "first": {},
        "retry": {},
        "new request": {"request_id": uuid4().hex},
        "new price": {"amount": 7},
    }.items():
        saga = Saga(gid=f"trip-{price}")
        saga.step(f"{URL}/take", compensate=f"{URL}/put_back", payload={"amount": 1})
        saga.step(
            f"{URL}/pay", compensate=f"{URL}/refund", payload={"amount": price, "request_id": "1"} | changed
        )
        with reporting(attempt), SyncCoordinator() as coordinator:
            coordinator.run(saga)
        print(final_status(saga.gid), ledger())
