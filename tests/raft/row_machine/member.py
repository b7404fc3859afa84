"""A member in a process of its own, which answers each line of JSON on its standard input."""

import asyncio
import json
import random
import sys

import raft
from bench.embedded.member import peak_mib
from tests.raft.row_machine.machines import ledger

TIMEOUT_S = 300


async def pay(node, accounts, counts):
    while True:
        command = ["move", random.randrange(accounts), random.randrange(accounts), random.choice((1, 1, 500))]
        try:
            await node.propose(command)
            counts["paid"] += 1
        except raft.RaftError:
            await asyncio.sleep(0.01)


async def back_up(node, machine, path, counts):
    """Return the digest of the rows that were saved, and how many payments were made meanwhile."""
    digests, open_snapshot, paid = [], machine.open_snapshot, counts["paid"]
    machine.open_snapshot = lambda: digests.append(machine.digest()) or open_snapshot()
    await node.backup(path, timeout_s=TIMEOUT_S)
    return digests[0], counts["paid"] - paid


async def main(directory, address, seed=None, source=None):
    machine, counts, load = raft.RowMachine(ledger), {"paid": 0}, []
    config = raft.NodeConfig(data_dir=directory, peer_urls=(f"http://{address}",))
    if source:
        node = await raft.Node.recover(config, machine, source)
    elif seed:
        node = await raft.Node.join(config, machine, seed, timeout_s=TIMEOUT_S)
    else:
        config = raft.NodeConfig(data_dir=directory, node_id=1, members=raft.members_at(address))
        node = await raft.Node.start(config, machine)
    while line := await asyncio.to_thread(sys.stdin.readline):
        match json.loads(line):
            case ["fill", accounts]:
                for first in range(0, accounts, 5000):
                    await node.propose(["open", first, first + 5000], timeout_s=TIMEOUT_S)
            case ["load", accounts, callers]:
                for task in load:
                    task.cancel()
                load = [asyncio.create_task(pay(node, accounts, counts)) for _ in range(callers)]
                await node.propose(["open", 0, 0], timeout_s=TIMEOUT_S)
            case ["admit", peer]:
                await node.admit(peer, timeout_s=TIMEOUT_S)
            case ["remove", node_id]:
                await node.remove_member(node_id, timeout_s=TIMEOUT_S)
            case ["back up", path]:
                counts["saved"] = await back_up(node, machine, path, counts)
            case ["count"]:
                counts["count"] = await node.propose(["count"], timeout_s=TIMEOUT_S)
            case ["sum"]:
                counts["sum"] = sum(row["balance"] for row in machine.state.values())
        await node.read_barrier(timeout_s=TIMEOUT_S)
        state = {
            "id": node.node_id,
            "digest": machine.digest(),
            "rows": len(machine.state),
            "mib": peak_mib(),
        }
        print(json.dumps(state | counts), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
