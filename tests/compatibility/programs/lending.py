"""A program for release 0.6.0 with two members of a versioned JsonMachine, of which the second has joined.

    python -m tests.compatibility.programs.lending PHASE DIRECTORY ADDRESS ADDRESS

The phase `begin` ends in a crash. The early commands are then only in the images, with types that JSON lacks,
and the late ones only in the logs. The phase `finish` runs a program whose bug is fixed: the commands that it
made fail must not take effect in the replay. Both phases print what the members have.
"""

import asyncio
import json
import os
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from uuid import UUID

import raft
from tests.compatibility.programs import assert_equal, until

PHASE, DIRECTORY, *ADDRESSES = sys.argv[1:]
PATHS = [Path(DIRECTORY, name) for name in ("n1", "n2")]

BOOKS = frozenset(range(1_000))
"""So many that the late commands cause no new image."""
EARLY = [["open"], ["lend", 1, "ann"], ["lend", 1, "bob"], ["fine", "ann", "0.50"], ["return", 1]]
LATE = [["lend", 2, "bob"], ["fine", "bob", "1.25"], ["lend", 2, "ann"], ["return", 2], ["lend", 3, "ann"]]


def apply(library, command):
    match command:
        case ["open"]:
            library["shelf"] = set(BOOKS)
            library["loans"] = {}
            library["fines"] = defaultdict(Decimal, cat=Decimal("0.10"))
            library["visits"] = Counter()
            library["latest"] = library["display"] = deque(maxlen=2)
            library["hours"] = OrderedDict(tue=(time(9), time(17, 30)), mon=None)
            library["founded"] = [date(1901, 5, 6), datetime(1901, 5, 6, 7, 8, tzinfo=UTC)]
            library["terms"] = {frozenset({1, 2}): timedelta(weeks=3), (0, "x"): Fraction(2, 7)}
            library["ids"] = [UUID(int=1901), b"\x00\xfe", 10**30]
        case ["lend", book, reader]:
            if book not in library["shelf"]:
                raise raft.Refused("the book is out")
            library["shelf"].remove(book)
            library["loans"][book] = reader
            library["visits"][reader] += 1
            library["latest"].append((book, reader))
        case ["fine", reader, amount]:
            library["fines"][reader] += Decimal(amount)
            if PHASE == "begin":
                raise LookupError("a bug")
            return library["fines"][reader]
        case ["return", book]:
            del library["loans"][book]
            library["shelf"].add(book)
    return None


def command_version(command):
    return 2 if command[0] == "return" else 1


MACHINES = [raft.JsonMachine(apply, {}, version=2, command_version=command_version) for _ in PATHS]


def config(number: int, **settings) -> raft.NodeConfig:
    return raft.NodeConfig(data_dir=str(PATHS[number]), log_segment_bytes=1 << 16, **settings)


async def found(machine: raft.JsonMachine) -> raft.Node:
    return await raft.Node.start(config(0, node_id=1, members=raft.members_at(ADDRESSES[0])), machine)


async def join() -> raft.Node:
    return await raft.Node.join(config(1, peer_urls=(f"http://{ADDRESSES[1]}",)), MACHINES[1], ADDRESSES[0])


def read_all(name: str) -> list[bytes]:
    files = [path / "state" / name for path in PATHS]
    return [file.read_bytes() if file.exists() else b"" for file in files]


async def propose(node: raft.Node, command: list) -> None:
    """Propose a command. If it fails, wait until both members have stored that."""
    before = read_all("failures.json")
    try:
        await node.propose(command, timeout_s=60)
    except raft.Refused, LookupError:
        await until(lambda: all(map(bytes.__ne__, read_all("failures.json"), before, strict=False)))


async def report(nodes: list[raft.Node]) -> None:
    members = []
    for node, machine in zip(nodes, MACHINES, strict=True):
        await node.read_barrier(timeout_s=60)
        state = machine.state
        assert state["latest"] is state["display"] and isinstance(state["hours"], OrderedDict)
        # The repr of a set or an OrderedDict depends on the version of Python.
        text = repr({**state, "shelf": sorted(BOOKS - state["shelf"]), "hours": dict(state["hours"])})
        members.append({"id": node.node_id, "state": text, "digest": machine.digest()})
    print(json.dumps(members), flush=True)


async def begin() -> None:
    founder = await found(MACHINES[0])
    joined, _ = await asyncio.gather(join(), founder.admit(ADDRESSES[1]))
    for command in EARLY:
        await propose(founder, command)
    for node in (founder, joined):
        await node.read_barrier(timeout_s=60)
        await node.compact_log(timeout_s=60)
    images = read_all("state.json")
    for command in LATE:
        await propose(founder, command)
    await report([founder, joined])
    assert_equal(read_all("state.json"), images)
    os._exit(0)


async def finish() -> None:
    try:
        await found(raft.JsonMachine(apply, {}, version=1))
    except raft.UpgradeRequired:
        pass
    else:
        raise AssertionError("version 1 has opened an image of version 2")
    nodes = [await found(MACHINES[0]), await join()]
    await report(nodes)
    assert_equal(await nodes[1].propose(["fine", "bob", "2.00"], timeout_s=60), Decimal("2.00"))
    for node in nodes:
        await node.read_barrier(timeout_s=60)
        status = node.status()
        assert_equal((status.snapshot_index, status.state_problem, status.mismatched), (0, "", frozenset()))
    for node in nodes:
        await node.stop()


asyncio.run(asyncio.wait_for(begin() if PHASE == "begin" else finish(), 120))
