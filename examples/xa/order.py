"""Buy apples at 2 euros each with XA: both services prepare their branch, then both commit or roll back.

python order.py COUNT
"""

import sys

from quorumlog import RolledBack, SyncCoordinator

count = int(sys.argv[1])
try:
    with SyncCoordinator() as coordinator, coordinator.xa() as branches:
        branches.call("http://127.0.0.1:8091/take", count)
        branches.call("http://127.0.0.1:8092/pay", 2 * count)
    print("done")
except RolledBack as error:
    print(error)
