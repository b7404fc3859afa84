"""Buy apples at 2 euros each with a saga: take them from the stock, then pay. If that fails, put them back.

python order.py ID COUNT
"""

import sys

from quorumlog import OutcomeUnknown, RolledBack, Saga, TransactionError, run_sync

count = int(sys.argv[2])
saga = Saga(gid=sys.argv[1], tags=["apples"], retry_interval_s=1)
saga.step("http://127.0.0.1:8081/take", compensate="http://127.0.0.1:8081/put_back", payload=count)
saga.step("http://127.0.0.1:8082/pay", compensate="http://127.0.0.1:8082/pay_back", payload=2 * count)
try:
    run_sync(saga, timeout_s=5)
    print("done")
except RolledBack as error:
    print(error)
except OutcomeUnknown:
    print("not done yet: the coordinator keeps retrying")
except TransactionError as error:
    sys.exit(str(error))
