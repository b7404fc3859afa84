"""A queue delivers an order twice. Its handler charges a card between two tries, and handles errors."""

from quorumlog import SyncCoordinator, Tcc
from tests.compatibility.replays.applications._shop import URL, final_status, ledger, reporting, serve

card, order = [], {}
serve()
for delivery in ("first", "second"):
    with reporting(delivery), SyncCoordinator() as coordinator, coordinator.tcc(Tcc(gid="order")) as tries:
        order["state"] = "pending"
        try:
            tries.call(f"{URL}/stock", payload={"amount": 3})
            card.append(30)
            tries.call(f"{URL}/points", payload={"amount": 30})
        except BaseException:
            order["state"] = "abandoned"
            raise
        order["state"] = "paid"
    print(final_status("order"))
print("charges of the card:", card)
print("order:", order)
print(sorted(ledger()))
