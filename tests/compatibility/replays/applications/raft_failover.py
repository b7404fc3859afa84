"""Three members restart in turn. Deposits have generated ids, so that they can be retried after any error."""

import asyncio
from uuid import uuid4

import raft
from tests.compatibility.replays.applications._bank import start


def apply_once(deposits, command):
    deposits.setdefault(*command)
    return sum(deposits.values())


async def deposit(node, amount):
    command = [uuid4().hex, amount]
    while True:
        try:
            return await node.propose(command)
        except raft.RaftError as error:
            if not (error.retryable or isinstance(error, raft.OutcomeUnknown)):
                raise
            await asyncio.sleep(0.1)


async def main():
    members = await asyncio.gather(*(start(number, 3, apply_once) for number in (1, 2, 3)))
    print([await deposit(node, 1) for node, _ in members])
    for index in range(3):
        await members[index][0].stop()
        print(await deposit(members[index - 1][0], 10))
        members[index] = await start(index + 1, 3, apply_once)
    for node, machine in members:
        await node.read_barrier(timeout_s=60)
        print(sorted(machine.state.values()))
    await asyncio.gather(*(node.stop() for node, _ in members))


asyncio.run(main())
