"""A webhook starts workflows. It comes again, also with an added field, and with another price."""

from dataclasses import dataclass

from quorumlog import SyncWorkflows
from tests.compatibility.replays.applications._shop import (
    URL,
    book,
    connect,
    final_status,
    ledger,
    reporting,
    serve,
)


@dataclass
class Order:
    amount: int


@dataclass
class DeployedOrder(Order):
    coupon: str | None = None


def deliver(kind, *orders):
    flows = SyncWorkflows("webhooks")

    @flows.workflow
    def checkout(run, order: kind):
        run.transaction(connect, book, "take", undo=lambda cursor, _: book(cursor, "put back"))
        return run.post(f"{URL}/pay", {"amount": order.amount, "id": str(run.uuid())}, undo=f"{URL}/refund")

    with flows:
        for gid, amount in orders:
            with reporting(f"{gid} for {amount}"):
                print(checkout.run(gid, kind(amount)))
            print(final_status(gid), ledger())


serve()
deliver(Order, ("hook-1", 30), ("hook-1", 30), ("hook-2", 500))
deliver(DeployedOrder, ("hook-1", 30), ("hook-1", 31), ("hook-2", 500))
