"""Buy apples with a saga. The customer gets points only after all its steps have succeeded.

python order_with_points.py ID COUNT
"""

import sys

from quorumlog import RolledBack, Saga, run_sync

count = int(sys.argv[2])
saga = Saga(gid=sys.argv[1], tags=["apples"], retry_interval_s=1)
saga.step("http://127.0.0.1:8081/take", compensate="http://127.0.0.1:8081/put_back", payload=count)
saga.step("http://127.0.0.1:8082/pay", compensate="http://127.0.0.1:8082/pay_back", payload=2 * count)
saga.then("http://127.0.0.1:8086/add", payload=2 * count)
try:
    run_sync(saga)
    print("done")
except RolledBack as error:
    print(error)
