"""A preforking server shares one client between processes and threads, whose sagas have generated ids."""

import multiprocessing
from concurrent.futures import ThreadPoolExecutor

from quorumlog import Saga, SyncCoordinator
from tests.compatibility.replays.applications._shop import URL, ledger, serve

coordinator = SyncCoordinator()


def pay(amount):
    saga = Saga()
    saga.step(f"{URL}/pay", compensate=f"{URL}/refund", payload={"amount": amount})
    coordinator.run(saga)
    return saga.gid


print("before the fork:", coordinator.find(Saga().gid))
with multiprocessing.get_context("fork").Pool(2) as processes, ThreadPoolExecutor(2) as threads:
    serve()
    gids = [*processes.map(pay, [1, 1, 2, 2]), *threads.map(pay, [3, 3])]
print(len(set(gids)), "ids", sorted(ledger()))
