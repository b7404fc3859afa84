"""Backups of ready-made machines, and new clusters from them or from a survivor."""

import asyncio
import os
import random
import shutil
from contextlib import AsyncExitStack, suppress
from decimal import Decimal
from itertools import count
from types import SimpleNamespace

import pytest

import raft
from raft.runtime import backups, recovery
from tests.raft.row_machine.machines import ledger
from tests.support.ports import free_ports
from tests.support.raft.cluster import until
from tests.support.raft.machines import DictMachine

TIMEOUT = {"timeout_s": 60}


def apply(rows, command):
    return rows.update(price={7: (Decimal("1.50"),)}) if command == ["price"] else ledger(rows, command)


def json_machine(apply, **options):
    return raft.JsonMachine(apply, {}, **options)


BOTH = pytest.mark.parametrize("make", [raft.RowMachine, json_machine])


class Site:
    """Starts members with directories of the given names, and stops them at the end."""

    def __init__(self, path, stack):
        self.path, self._stack = path, stack
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]

    def config(self, name, number=0, **settings):
        urls = (f"http://{self.addresses[number]}",)
        return raft.NodeConfig(data_dir=str(self.path / name), peer_urls=urls, **settings)

    async def own(self, starting):
        node = await starting
        self._stack.push_async_callback(node.stop)
        return node

    async def found(self, machine):
        config = self.config("old", node_id=1, members=raft.members_at(self.addresses[0]))
        node = await self.own(raft.Node.start(config, machine))
        for command in (["open", 0, 2], ["price"]):
            await node.propose(command, **TIMEOUT)
        return node

    async def add(self, cluster, name, number, machine):
        joining = self.own(raft.Node.join(self.config(name, number), machine, self.addresses))
        return (await asyncio.gather(joining, cluster.admit(self.addresses[number])))[0]

    async def recover(self, name, machine, source):
        node = await self.own(raft.Node.recover(self.config(name), machine, self.path / source))
        await node.read_barrier(**TIMEOUT)
        return node

    async def backed_up(self, machine):
        node = await self.found(machine)
        await node.backup(self.path / "backup", **TIMEOUT)
        await node.stop()


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as stack:
        yield Site(tmp_path, stack)


def files_of(path):
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


@BOTH
@pytest.mark.parametrize("source", ["backup", "killed"])
async def test_a_new_cluster_has_the_state_and_grows(site, make, source):
    old = await site.found(machine := make(apply))
    await old.backup(site.path / "backup", **TIMEOUT)
    expected = dict(machine.state)
    await old.propose(["close", 1], **TIMEOUT)
    expected = expected if source == "backup" else dict(machine.state)
    shutil.copytree(site.path / "old", site.path / "killed")
    await old.stop()
    before = files_of(site.path / "killed")

    node = await site.recover("new", machine := make(apply), source)
    assert dict(machine.state) == expected and files_of(site.path / "killed") == before
    with pytest.raises(raft.Compacted):
        await anext(node.committed(after=old.status().last_index + 1_000_000))
    await node.stop()
    node = await site.own(raft.Node.join(site.config("new"), make(apply), site.addresses))
    second = await site.add(node, "second", 1, machine := make(apply))
    assert await second.propose(["move", 0, 0, 1], **TIMEOUT) == 100
    assert dict(machine.state) == expected and second.cluster_id != old.cluster_id


async def test_an_old_member_stays_out(site):
    old = await site.found(raft.RowMachine(apply))
    second = await site.add(old, "second", 1, raft.RowMachine(apply))
    await old.backup(site.path / "backup", **TIMEOUT)
    await old.stop()
    shutil.rmtree(site.path / "old")
    node = await site.recover("old", machine := raft.RowMachine(apply), "backup")
    await until(node.transport_stats.outsiders.recent, "the old member has called")
    assert await node.propose(["close", 0], **TIMEOUT)
    assert list(node.members) == [1] and not second.status().connected and len(machine.state) == 2


@pytest.mark.parametrize("now_s", [None, 5], ids=["right clock", "clock in 1970"])
async def test_an_old_proposal_id_is_never_applied_twice(site, monkeypatch, now_s):
    await site.backed_up(raft.RowMachine(apply))
    node = await site.recover("drill", raft.RowMachine(apply), "backup")
    (site.path / "backup").unlink()
    if now_s:
        monkeypatch.setattr(recovery, "time", SimpleNamespace(time_ns=lambda: now_s * 10**9))
    saved, unused = await node.new_proposal_id(), await node.new_proposal_id()
    await node.propose(["count"], proposal_id=saved)
    await node.backup(site.path / "backup", **TIMEOUT)
    lost = [unused]
    for name in ("first", "second"):  # the first recovery is lost too
        lost.append(await node.new_proposal_id())
        await node.propose(["count"], proposal_id=lost[-1], **TIMEOUT)
        await node.stop()
        await (await site.recover(name, raft.RowMachine(apply), "backup")).stop()
        node = await site.own(raft.Node.start(site.config(name), machine := raft.RowMachine(apply)))
        for _ in range(20):
            await node.propose(["price"], **TIMEOUT)
        assert await node.propose(["count"], proposal_id=saved) == 1
        for proposal_id in lost:
            with pytest.raises(raft.OutcomeUnknown, match="recovered"):
                await node.propose(["count"], proposal_id=proposal_id)
        assert machine.state["account/0000000"]["count"] == 1


@BOTH
async def test_a_damaged_backup_is_refused_and_leaves_nothing(site, make):
    await site.backed_up(make(apply))
    data, rng = (site.path / "backup").read_bytes(), random.Random(0)
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in (0, 12, 15, 100, len(data) - 1)]
    for damaged in (b"", data[:20], data[: rng.randrange(len(data))], data[:-1], data + b"\n", *flipped):
        (site.path / "damaged").write_bytes(damaged)
        with pytest.raises(raft.StorageError, match="damaged"):
            await site.recover("new", make(apply), "damaged")
        assert os.listdir(site.path / "new") == ["LOCK"]
    other = json_machine if make is raft.RowMachine else raft.RowMachine
    for source, words in (("backup", "intact state of a"), ("old", "old/state holds the state of a")):
        with pytest.raises(raft.StorageError, match=words):
            await site.recover("new", other(apply), source)
    await site.recover("new", make(apply), "backup")


async def test_nothing_is_overwritten_and_mistakes_are_named(site):
    node = await site.found(raft.RowMachine(apply, version=2))
    await node.backup(site.path / "backup", **TIMEOUT)
    with pytest.raises(FileExistsError):
        await node.backup(site.path / "backup")
    with pytest.raises(raft.DataDirectoryLocked):
        await site.recover("new", raft.RowMachine(apply), "old")
    await node.stop()
    before = files_of(site.path / "old")
    for name, source, words in [
        ("old", "backup", "not empty"),
        ("old", "old", "not empty"),
        ("new", "missing", "No such file"),
        ("new", "old/state", "not the data directory"),
    ]:
        with pytest.raises(raft.StorageError, match=words):
            await site.recover(name, raft.RowMachine(apply, version=2), source)
    with pytest.raises(raft.UpgradeRequired):
        await site.recover("new", raft.RowMachine(apply, version=1), "backup")
    for settings in ({"cluster_id": 7}, {"node_id": 1, "members": raft.members_at(*site.addresses)}):
        with pytest.raises(raft.ConfigError, match="leave out"):
            await raft.Node.recover(site.config("new", **settings), raft.RowMachine(apply), site.path / "old")
    with pytest.raises(TypeError, match="RowMachine or a JsonMachine"):
        await site.recover("new", DictMachine(), "backup")
    assert files_of(site.path / "old") == before and (site.path / "backup").stat().st_mode & 0o077 == 0


async def test_a_survivor_is_not_recovered_with_a_program_that_fails_its_commands(site):
    old = await site.found(raft.RowMachine(apply))
    shutil.copytree(site.path / "old", site.path / "killed")
    await old.stop()
    with pytest.raises(raft.StorageError, match="the program that the member ran"):
        await site.recover("new", raft.RowMachine(ledger), "killed")


async def test_no_member_starts_from_a_recovery_that_was_interrupted(site, monkeypatch):
    await site.backed_up(raft.RowMachine(apply))
    rename = os.rename
    for allowed in (1, 2):
        renames = count()

        def failing(*names, allowed=allowed, renames=renames):
            if next(renames) == allowed:
                raise OSError("the power has failed")
            rename(*names)

        with monkeypatch.context() as patch, pytest.raises(raft.StorageError):
            patch.setattr(os, "rename", failing)
            await site.recover(str(allowed), raft.RowMachine(apply), "backup")
        config = site.config(str(allowed), node_id=1, members=raft.members_at(site.addresses[0]))
        with pytest.raises(raft.StorageError, match="contains a log"):
            await raft.Node.start(config, raft.RowMachine(apply))


async def test_a_backup_shows_one_moment_while_commands_go_on_and_a_cancelled_one_leaves_nothing(
    site, monkeypatch
):
    node, to_thread = await site.found(machine := raft.RowMachine(apply)), backups.to_thread
    await node.propose(["open", 2, 5000], **TIMEOUT)
    await node.compact_log(**TIMEOUT)
    digest, numbers = machine.digest(), count(4999, -1)

    async def after_a_command(*job):
        await node.propose(["close", next(numbers)], **TIMEOUT)
        await node.compact_log(**TIMEOUT)
        return await to_thread(*job)

    monkeypatch.setattr(backups, "to_thread", after_a_command)
    await node.backup(site.path / "backup", **TIMEOUT)
    cancelled = asyncio.create_task(node.backup(site.path / "cancelled", **TIMEOUT))
    await until(lambda: list(site.path.glob("cancelled*")), "it has begun")
    cancelled.cancel()
    with suppress(asyncio.CancelledError):
        await cancelled
    await node.stop()
    await site.recover("new", machine := raft.RowMachine(apply), "backup")
    assert machine.digest() == digest and next(numbers) < 4996 and not list(site.path.glob("cancelled*"))


async def test_admit_and_join_say_that_a_member_has_lost_its_directory(site, caplog):
    node = await site.found(raft.RowMachine(apply))
    await site.add(node, "second", 1, raft.RowMachine(apply))
    third = await site.add(node, "third", 2, raft.RowMachine(apply))
    assert await node.admit(site.addresses[2]) == third.node_id
    await third.stop()
    await until(lambda: third.node_id not in node.status().connected, "its streams have ended")
    joining = asyncio.create_task(
        raft.Node.join(site.config("empty", 2), raft.RowMachine(apply), site.addresses)
    )
    await until(lambda: f"remove_member({third.node_id:#x})" in caplog.text, "join has said why it waits")
    with pytest.raises(raft.JoinTimeout, match="does not answer"):
        await node.admit(site.addresses[2], timeout_s=0.2)
    await node.remove_member(third.node_id, **TIMEOUT)
    node_id, joined = await asyncio.gather(node.admit(site.addresses[2]), site.own(joining))
    assert node_id == joined.node_id != third.node_id
