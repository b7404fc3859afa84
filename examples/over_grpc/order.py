"""Buy apples at 2 euros each with a saga: take them from the stock over HTTP, then pay over gRPC.

python order.py COUNT
"""

import sys

import grpc

from quorumlog import RolledBack, Saga, run_sync

messages = grpc.protos("wallet.proto")
WALLET = "127.0.0.1:8093/shop.Wallet"

count = int(sys.argv[1])
saga = Saga()
saga.step("http://127.0.0.1:8081/take", compensate="http://127.0.0.1:8081/put_back", payload=count)
saga.step(f"{WALLET}/Pay", compensate=f"{WALLET}/PayBack", payload=messages.Amount(euros=2 * count))
try:
    run_sync(saga)
    print("done")
except RolledBack as error:
    print(error)
