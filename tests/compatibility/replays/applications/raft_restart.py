"""Commands succeed, are refused, or fail halfway. The member restarts while a forked pool is alive."""

import asyncio
import multiprocessing

import raft
from tests.compatibility.replays.applications._bank import apply, start


def apply_with_fee(accounts, command):
    balance = apply(accounts, command)
    return balance, 100 // balance


async def main():
    node, machine = await start(apply=apply_with_fee)
    for amount in (10, -50, -10, 15):
        try:
            print(await node.propose(["ann", amount], timeout_s=60))
        except ZeroDivisionError:
            print("the bug reaches the caller")
        except raft.RaftError as error:
            print(type(error).__name__, error.applied, error.retryable)
    with multiprocessing.get_context("fork").Pool(1) as processes:
        print(processes.apply(sorted, [machine.state]))
        await node.stop()
        node, machine = await start(apply=apply_with_fee)
    await node.read_barrier(timeout_s=60)
    print(machine.state)
    await node.stop()


asyncio.run(main())
