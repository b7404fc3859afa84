"""Buy apples at 2 euros each with TCC. The purchase uses the customer's reservation, if there is one.

python buy.py CUSTOMER COUNT
"""

import sys

from quorumlog import RolledBack, SyncCoordinator

STOCK = "http://127.0.0.1:8089/stock"
CARD = "http://127.0.0.1:8084"

customer, count = sys.argv[1], int(sys.argv[2])
try:
    with SyncCoordinator() as coordinator, coordinator.tcc() as tries:
        tries.call(STOCK, payload={"key": "apples", "amount": count, "reservation": customer})
        tries.call(f"{CARD}/block", f"{CARD}/charge", f"{CARD}/unblock", 2 * count)
    print("bought")
except RolledBack as error:
    print(error)
