"""A replicated bank, for the applications that embed the Raft library."""

import os

import raft


def apply(accounts, command):
    name, amount = command
    if accounts.get(name, 0) + amount < 0:
        raise raft.Refused("not enough money")
    accounts[name] = accounts.get(name, 0) + amount
    return accounts[name]


async def start(node_id=1, size=1, apply=apply):
    members = raft.members_at(*os.environ["PEERS"].split(",")[:size])
    config = raft.NodeConfig(
        node_id=node_id, members=members, data_dir=f"data-{node_id}", log_segment_bytes=1 << 22
    )
    machine = raft.JsonMachine(apply, {})
    return await raft.Node.start(config, machine), machine
