"""A program with a ready-made machine, beside members of the previous release and on their directories."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from subprocess import PIPE

import pytest

import raft
from raft.row_machine import replica
from tests.support.ports import free_ports
from tests.support.raft.cluster import until
from tests.support.releases import PREVIOUS

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, os, sys, raft
assert raft.__file__.startswith(os.getcwd())

def apply(state, command):
    state[command[0]] = command[1]
    if command[1] == "refuse":
        raise raft.Refused("too late")
    return len(state)

def fill(rows, command):
    rows.update({str(number): command[1] for number in range(command[0])})
    return len(rows)

async def main(kind, path, *addresses):
    config = raft.NodeConfig(data_dir=path, node_id=int(path[-1]), members=raft.members_at(*addresses))
    machine = raft.RowMachine(fill) if kind == "rows" else raft.JsonMachine(apply, {"initial": 0})
    try:
        node = await raft.Node.start(config, machine)
    except raft.RaftError as error:
        sys.stdin.readline()
        return print(json.dumps(type(error).__name__))
    while line := await asyncio.to_thread(sys.stdin.readline):
        method, arguments, options = json.loads(line)
        try:
            result = await getattr(node, method)(*arguments, **options)
            result = dict(machine.state) if method == "read_barrier" else result
        except Exception as error:
            result = type(error).__name__
        print(json.dumps(result), flush=True)
    await node.stop()

asyncio.run(main(*sys.argv[1:]))
"""


def apply(state: dict, command: list) -> int:
    state[command[0]] = command[1]
    if command[1] == "refuse":
        raise raft.Refused("too late")
    return len(state)


@asynccontextmanager
async def released_member(
    root: Path, *addresses: str, node_id: int = 1, kind: str = "json"
) -> AsyncIterator[Callable[..., Awaitable[object]]]:
    """Yield a function that calls a method of a node of the previous release."""
    if not (root / "source").exists():
        PREVIOUS.unpack(root / "source")
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        PROGRAM,
        kind,
        root / str(node_id),
        *addresses,
        cwd=root / "source",
        stdin=PIPE,
        stdout=PIPE,
    )

    async def call(method: str, *arguments: object, **options: object) -> object:
        process.stdin.write(json.dumps([method, arguments, options]).encode() + b"\n")
        return json.loads(await process.stdout.readline())

    try:
        yield call
    finally:
        process.stdin.close()
        await process.wait()


async def test_new_members_join_an_old_one_which_is_then_upgraded(tmp_path: Path) -> None:
    first, second, third = (f"127.0.0.1:{port}" for port in free_ports(3))
    versions = {"version": 1, "command_version": lambda _: 0}  # the old program has no version
    async with AsyncExitStack() as stack:

        async def join(name: str, address: str) -> raft.Node:
            config = raft.NodeConfig(data_dir=str(tmp_path / name), peer_urls=(f"http://{address}",))
            node = await raft.Node.join(config, raft.JsonMachine(apply, {}, **versions), first)
            stack.push_async_callback(node.stop)
            return node

        async with released_member(tmp_path, first) as call:
            assert await call("propose", [], timeout_s=60) == "IndexError"
            assert await call("add_member", 2, [f"http://{second}"], is_learner=True, timeout_s=60) is None
            node = await join("2", second)
            assert await node.propose(["initial", 1], timeout_s=60) == 1, "the old voter decides with it"
            await asyncio.gather(node.admit(third), join("3", third))
            assert await node.propose(["versioned", 1], timeout_s=60) == 2
            assert await call("propose", [], timeout_s=60) == "IndexError"
            assert await call("propose", ["old", 1], timeout_s=60) == 3
        upgraded = await join("1", first)
        assert await upgraded.propose(["upgraded", 1], timeout_s=60) == 4
        assert not upgraded.status().mismatched and not node.status().mismatched
        await upgraded.stop()
        async with released_member(tmp_path, first) as call:
            assert "upgraded" in await call("read_barrier", timeout_s=60)


def fill(rows: raft.Rows, command: list) -> int:
    rows.update({str(number): command[1] for number in range(command[0])})
    return len(rows)


async def test_rows_have_a_limit_only_once_no_old_member_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica, "FOOTPRINT_BYTES_MAX", 10_000)
    first, second, third = (f"127.0.0.1:{port}" for port in free_ports(3))
    async with AsyncExitStack() as stack:

        async def join(name: str, address: str) -> raft.Node:
            config = raft.NodeConfig(data_dir=str(tmp_path / name), peer_urls=(f"http://{address}",))
            node = await raft.Node.join(config, raft.RowMachine(fill), first)
            stack.push_async_callback(node.stop)
            return node

        async with released_member(tmp_path, first, kind="rows") as call:
            assert await call("propose", [100, "old"], timeout_s=60) == 100
            _, node = await asyncio.gather(call("admit", second), join("2", second))
            _, other = await asyncio.gather(node.admit(third), join("3", third))
            assert await node.propose([200, "mixed"], timeout_s=60) == 200
            assert len(await call("read_barrier", timeout_s=60)) == 200
        upgraded = await join("1", first)
        await until(lambda: upgraded._parts.machine._replica.is_switched, "the limit holds")
        with pytest.raises(raft.Refused, match="work in pages"):
            await upgraded.propose([300, "new"], timeout_s=60)
        await upgraded.stop()
        proposal_id = await node.new_proposal_id(timeout_s=60)
        for each in (node, other):
            await each.propose([1, "once"], proposal_id=proposal_id, timeout_s=60)
        for each in (node, other):
            await each.read_barrier(timeout_s=60)
            await each.compact_log(timeout_s=60)
        async with released_member(tmp_path, first, kind="rows") as call:  # it needs a snapshot
            rows = await call("read_barrier", timeout_s=60)
            assert (len(rows), rows["0"], rows["199"]) == (200, "once", "mixed")
            assert await call("propose", [1, "once"], proposal_id=proposal_id, timeout_s=60) == 200
        upgraded = await join("1", first)
        await until(lambda: upgraded._parts.machine._replica.is_switched, "it has the limit again")
        assert not any(each.status().mismatched for each in (upgraded, node, other))
