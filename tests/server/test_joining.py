"""Real members with empty data directories, on virtual time. Their flags never change."""

import asyncio
import re
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.client import Client
from ngrpc.sockets.addresses import parse_target
from quorumlog_cli.commands.members import _transfer_leadership, find_member
from quorumlog_server.backup.restore import check_is_new
from quorumlog_server.files import founding, set_aside
from quorumlog_server.member.rejoin import SET_ASIDE_MAX
from raft import (
    ConfigError,
    DataDirectory,
    DescribeFailed,
    IdentityRefused,
    MemberRemoved,
    SecondCluster,
    StorageError,
    TransportOptions,
)
from raft.bootstrap import EmptyMemberTransport
from raft.transport.address import address_of
from raft.transport.interface import JoinRequest
from tests.cluster_simulator.cluster import enable_authentication
from tests.cluster_simulator.scripted import force_new_cluster, simulated, unsupervised
from tests.cluster_simulator.world.loop import until
from tests.cluster_simulator.world.machine import initial_cluster, peer_urls
from tests.cluster_simulator.world.world import World
from tests.support.cluster.cluster import wait_until
from tests.support.members import served

pytestmark = pytest.mark.slow

THREE = ("n1", "n2", "n3")


class Pods:
    def __init__(self, world: World) -> None:
        self.machines = {name: unsupervised(world.machine(name)) for name in (*THREE, "n4")}
        self.path, self.events = world.root / "volumes", world.events
        self.path.mkdir()
        for name, machine in self.machines.items():
            machine.data_dir = self.path / name
        self.urls = {name: peer_urls(name)[0] for name in self.machines}
        self.listed, self.flags = THREE, ["--auto-join"]

    @property
    def log(self) -> str:
        return "\n".join(event.text for event in self.events)

    def start(self, *names: str) -> None:
        for name in names:
            self.machines[name].start(initial_cluster(self.listed), "--election-timeout=500", *self.flags)

    def client(self, name: str) -> Client:
        return Client(self.machines[name].endpoint, timeout_s=30)

    async def serve(self, *names: str) -> None:
        """Start members, and wait until they serve as voters."""
        self.start(*names)
        await self.ready(*names)

    async def ready(self, *names: str) -> None:
        await until(lambda: all(self.machines[name].is_ready for name in names), f"{names} are ready")
        for name in names:
            async with self.client(name) as client:
                await served(client)

    async def logs(self, text: str) -> None:
        await until(lambda: text in self.log, text, 40)

    async def exits(self, name: str) -> None:
        await until(lambda: not self.machines[name].process, f"{name} exits")
        if error := self.machines[name].error:
            raise error

    async def stop(self, *names: str) -> None:
        await asyncio.gather(*(self.machines[name].stop() for name in names), *map(self.exits, names))

    async def lose(self, *names: str) -> None:
        await self.stop(*names)
        for name in names:
            shutil.rmtree(self.path / name)

    async def is_refused(self, name: str, kind, text: str) -> None:
        self.start(name)
        with pytest.raises(kind, match=text):
            await self.exits(name)

    def has_identity(self, name: str) -> bool:
        return DataDirectory.is_used(str(self.path / name))

    async def replace(self, name: str, at: str) -> None:
        async with self.client(at) as client:
            await client.member_replace(await find_member(client, name), self.urls[name], name=name)


@simulated(Pods)
async def test_members_found_join_and_replace_by_themselves(pods: Pods) -> None:
    pods.start("n1", "n2", "n4")
    await pods.logs("a new cluster needs all members")
    assert not any(map(pods.has_identity, pods.machines))
    await pods.serve("n3")
    await pods.ready("n1", "n2", "n4")
    async with pods.client("n1") as client:
        await client.put("kept", "always")
        old_id = await find_member(client, "n2")
        await pods.lose("n2")
        await pods.serve("n2")
        assert await find_member(client, "n2") != old_id

        await pods.lose("n4")
        await client.member_remove(await find_member(client, "n4"))
        pods.start("n4")
        await pods.logs("n4 was removed from the cluster")
        await client.member_add(pods.urls["n4"], name="n4")
        await pods.ready("n4")

    await pods.lose(*THREE)  # only a member that is not listed is left
    pods.events.clear()
    pods.start(*THREE)
    await pods.logs("it does not lead")
    await pods.logs("quorumlog manual backup")
    for name in THREE:
        check_is_new(str(pods.path / name))  # a backup can be restored there

    await pods.stop("n4", *THREE)
    force_new_cluster(pods.machines["n4"])
    pods.listed = ("n1", "n4")
    await pods.serve("n4", "n1")
    async with pods.client("n1") as client:
        assert await client.get("kept")


@simulated(Pods)
async def test_a_permission_to_found_is_used_once(pods: Pods) -> None:
    pods.flags.append("--initial-cluster-state=existing")
    for name in THREE:
        (pods.path / name).mkdir()
        (pods.path / name / founding.NAME).touch()
    await pods.serve(*THREE)
    assert not any(founding.is_permitted(str(pods.path / name)) for name in THREE)
    await pods.lose("n2")
    await pods.serve("n2")
    assert "needs a restore" not in pods.log

    await pods.stop("n1", "n3")
    (pods.path / "n1").rename(pods.path / "aside")
    (pods.path / "n3").rename(pods.path / "n1")
    await pods.is_refused("n1", StorageError, "give each node its own data directory")
    (pods.path / "n1").rename(pods.path / "aside" / "n3")

    await pods.lose("n2")
    pods.start(*THREE)
    await pods.logs("no member has any data. The cluster needs a restore")
    await asyncio.sleep(30)
    assert not any(map(pods.has_identity, THREE))


@simulated(Pods)
async def test_machines_are_replaced_in_turn(pods: Pods) -> None:
    flags = ["--auto-join", "--target-voters=3", "--dead-voter-timeout=1"]
    for name in THREE:
        pods.flags = [*flags, f"--labels=zone={name}"]
        pods.start(name)
    await pods.ready(*THREE)
    async with pods.client("n1") as client:
        await client.put("kept", "always")
        await pods.stop("n3")
        await pods.serve("n4")
        await pods.logs("was removed: its machine can rejoin")
        assert pods.has_identity("n3")

        await pods.lose("n2")
        pods.flags = [*flags, "--labels=zone=elsewhere"]
        url = "http://127.0.1.2:3380"
        pods.flags += [f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}"]
        await pods.serve("n2")
        members = (await client.member_list()).members
        assert sorted(each.name for each in members) == ["n1", "n2", "n4"]
        assert [each.name for each in members if url in each.peer_urls] == ["n2"]
    await pods.stop("n1")
    async with pods.client("n2") as client:
        assert await client.get("kept")


TARGET_FLAGS = ["--auto-join", "--target-voters=3", "--dead-voter-timeout=1"]


async def wait_for_voters(pods: Pods, *names: str) -> None:
    async with pods.client("n1") as client:

        async def are_listed() -> bool:
            members = (await client.member_list()).members
            return sorted(each.name for each in members if not each.is_learner) == sorted(names)

        await wait_until(are_listed, f"the voters are {names}")


@simulated(Pods)
async def test_machines_return_after_any_number_of_reboots_beside_a_spare(pods: Pods) -> None:
    pods.flags = TARGET_FLAGS
    await serve_with_data(pods)
    await pods.serve("n4")
    for rebooted, spare in [("n3", "n4"), ("n4", "n3")] * (SET_ASIDE_MAX + 1):
        await pods.stop(rebooted)
        await wait_for_voters(pods, "n1", "n2", spare)
        await assert_has_data(pods, spare)
        await until(lambda: not any(pods.path.glob("*/set-aside-*")), "the old data is deleted", 40)
        pods.events.clear()
        pods.start(rebooted)
        await pods.logs("can rejoin when a voter is needed")
        assert pods.has_identity(rebooted)


@pytest.mark.parametrize("leader", ["n1", "n4"])
@simulated(Pods)
async def test_a_rebooted_voter_gets_its_vote_and_its_labels_back(pods: Pods, leader: str) -> None:
    pods.flags = TARGET_FLAGS
    await serve_with_data(pods)
    await pods.serve("n4")
    zones = {"n1": "a", "n2": "b", "n3": "c", "n4": "a"}
    async with pods.client("n1") as client:
        for name, zone in zones.items():
            await client.ack_set_labels(await find_member(client, name), [("zone", zone)])
        for rebooted, spare in ("n4", "n3"), ("n3", "n4"):
            await assert_has_data(pods, rebooted)
            await pods.stop(rebooted)
            await wait_for_voters(pods, "n1", "n2", spare)
            if spare == "n4":
                members = (await client.member_list()).members
                await _transfer_leadership(client, members, await find_member(client, leader))
            pods.events.clear()
            pods.start(rebooted)
            await pods.logs("n4 was removed from the cluster, and can rejoin when")
        await wait_for_voters(pods, *THREE)
        [status] = (await client.ack_status_all()).values()
        assert all(each.labels == (("zone", zones[each.name]),) for each in status.members)
    await pods.stop("n1", "n4")
    await assert_has_data(pods, "n3")


@pytest.mark.parametrize("leader", ["n1", "n2"])
@simulated(Pods)
async def test_an_evicted_machine_is_retired(pods: Pods, leader: str) -> None:
    pods.flags = TARGET_FLAGS
    await serve_with_data(pods)
    await pods.serve("n4")
    await pods.stop("n3")
    await wait_for_voters(pods, "n1", "n2", "n4")
    pods.start("n3")
    await pods.logs("can rejoin when a voter is needed")
    async with pods.client("n1") as client:
        await _transfer_leadership(
            client, (await client.member_list()).members, await find_member(client, leader)
        )
        await client.member_remove(0, evicted_name="n3")
    with pytest.raises(MemberRemoved):
        await pods.exits("n3")
    await pods.is_refused("n3", MemberRemoved, "removed")


@simulated(Pods)
async def test_a_member_that_an_operator_removed_stays_out_below_the_target(pods: Pods) -> None:
    pods.flags = TARGET_FLAGS
    await serve_with_data(pods)
    await pods.stop("n3")
    async with pods.client("n1") as client:
        await client.member_remove(await find_member(client, "n3"))
    for _ in ("its peers tell it", "its directory does"):
        await pods.is_refused("n3", MemberRemoved, "removed")


@simulated(Pods)
async def test_a_member_with_another_token_is_not_admitted(pods: Pods) -> None:
    pods.listed, pods.flags = ("n1",), ["--auto-join", "--initial-cluster-token=production-7"]
    await pods.serve("n1")
    await pods.stop("n1")  # the new cluster's ids say nothing about the token
    force_new_cluster(pods.machines["n1"])
    await pods.serve("n1", "n2")
    pods.flags = ["--auto-join", "--initial-cluster-token=staging-7"]
    pods.start("n3")
    await pods.logs("has a different cluster token")
    pods.flags = ["--auto-join"]
    await pods.serve("n4")
    assert not pods.has_identity("n3")
    assert "production-7" not in pods.log and "staging-7" not in pods.log


@simulated(Pods)
async def test_joining_is_no_way_around_authentication(pods: Pods) -> None:
    pods.listed = ("n1",)
    await pods.serve("n1")
    async with pods.client("n1") as client:
        await enable_authentication(client)
    pods.start("n2")
    await pods.logs("--auto-join needs TLS between members")
    assert not pods.has_identity("n2")


@simulated(Pods)
async def test_an_invalid_request_changes_nothing(pods: Pods) -> None:
    pods.listed = ("n1",)
    await pods.serve("n1")
    peers, address = EmptyMemberTransport(TransportOptions()), address_of(pods.urls["n1"])
    valid = JoinRequest((await peers.describe(address)).cluster_id, "n2", (pods.urls["n2"],), 5)
    for changes, reason in (
        ({"cluster_id": 0}, "belongs to cluster"),
        ({"incarnation": 0}, "needs an incarnation"),
        ({"name": "n" * 256}, "a name of"),
        ({"peer_urls": ()}, "0 peer URLs"),
        ({"peer_urls": ("n2",)}, "bad URL"),
        ({"name": "n1", "peer_urls": (pods.urls["n1"],)}, "once it has been silent"),
    ):
        with pytest.raises(DescribeFailed, match=reason):
            await peers.join(address, replace(valid, **changes))
    assert len((await peers.describe(address)).members) == 1


@simulated(Pods)
async def test_a_leader_without_the_flag_admits_nobody(pods: Pods) -> None:
    pods.listed, pods.flags = ("n1",), []
    await pods.serve("n1")
    await pods.is_refused("n2", ConfigError, "has no member called n2.*quorumlog member add n2")
    pods.flags = ["--auto-join"]
    pods.start("n2")
    await pods.logs("the leader runs without --auto-join")


@simulated(Pods)
async def test_a_refused_start_does_not_block_the_next_one(pods: Pods) -> None:
    pods.flags = []
    await pods.serve(*THREE)
    await pods.lose("n3")
    await pods.is_refused("n3", IdentityRefused, "quorumlog member replace n3 n3")
    assert not pods.has_identity("n3")
    await pods.replace("n3", at="n1")

    await pods.stop("n1", "n2")  # nobody answers, so it stores its former id
    pods.start("n3")
    await until(lambda: pods.has_identity("n3"), "an identity")
    await pods.serve("n1", "n2")
    with pytest.raises((MemberRemoved, IdentityRefused)):
        await pods.exits("n3")
    await pods.serve("n3")


@simulated(Pods)
async def test_a_second_cluster_stops_and_stays_stopped(pods: Pods) -> None:
    pods.listed = ("n1",)
    await pods.serve(*THREE)
    await pods.lose("n1")
    await pods.replace("n1", at="n2")
    await pods.stop("n2", "n3")
    pods.flags = []
    await pods.serve("n1")
    async with pods.client("n1") as client:
        await client.put("only", "here")
    pods.start("n2")
    with pytest.raises(SecondCluster, match="expects member"):
        await pods.exits("n1")
    await pods.stop("n2")
    await pods.is_refused("n1", SecondCluster, "delete .*second-cluster")

    (pods.path / "n1" / "second-cluster").unlink()
    await pods.serve("n1")
    async with pods.client("n1") as client:
        assert await client.get("only")


@simulated(Pods)
async def test_founders_that_all_lost_their_disks_stop_when_another_member_returns(pods: Pods) -> None:
    pods.listed = ("n1", "n2")
    await pods.serve(*THREE)
    await pods.stop("n3")
    await pods.lose("n1", "n2")
    await pods.serve("n1", "n2")
    pods.start("n3")
    for name in pods.listed:
        with pytest.raises(SecondCluster):
            await pods.exits(name)


@simulated(Pods)
async def test_a_directory_with_data_is_never_discarded(pods: Pods) -> None:
    await pods.serve(*THREE)
    await pods.stop("n3")
    await pods.replace("n3", at="n1")
    await pods.is_refused("n3", MemberRemoved, "removed")
    assert pods.has_identity("n3")


def damage_log(data_dir: Path) -> None:
    segment = min(data_dir.glob("log/*.segment"))
    segment.write_bytes(segment.read_bytes().replace(b"a value to damage", b"A value to damage"))


async def serve_with_data(pods: Pods) -> None:
    await pods.serve(*THREE)
    async with pods.client("n3") as client:
        for key in ("kept", "later", "last"):  # damage at the end of a log needs no new directory
            await client.put(key, "a value to damage" if key == "kept" else "")


async def assert_has_data(pods: Pods, name: str) -> None:
    async with pods.client(name) as client:
        assert (await client.get("kept")).value == b"a value to damage"


async def page(url: str, path: str) -> str:
    reader, writer = await asyncio.open_connection(*parse_target(address_of(url)))
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n".encode())
        return (await reader.read()).decode()


@simulated(Pods)
async def test_a_damaged_member_rejoins_once_the_others_have_a_majority(pods: Pods) -> None:
    await serve_with_data(pods)
    await pods.stop("n2", "n3")
    damage_log(data_dir := pods.path / "n3")
    (data_dir / "notes").touch()
    log = {path.name: path.read_bytes() for path in data_dir.glob("log/*.segment")}
    probes = "http://127.0.1.3:2381"
    pods.flags = ["--auto-join", f"--listen-metrics-urls={probes}"]
    pods.start("n3")
    await pods.logs("waits to rejoin: no leader")
    assert "200 OK" in await page(probes, "/livez")
    assert re.search("(?s) 503 .*is corrupt at byte", await page(probes, "/readyz"))
    async with pods.client("n1") as client:

        async def knows_why() -> bool:
            return set_aside.WAITS_TO_REJOIN in str((await client.status(client.endpoints[0])).unreached)

        await wait_until(knows_why, "n1 reports why n3 waits")
    assert not set_aside.directories(str(data_dir))

    pods.flags = ["--auto-join"]
    await pods.serve("n2")
    await pods.ready("n3")
    await assert_has_data(pods, "n3")
    assert {path.name: path.read_bytes() for path in data_dir.glob("set-aside-1/log/*.segment")} == log
    assert (data_dir / "notes").exists()
    assert f"{set_aside.METRIC} 1" in await page(probes, "/metrics")


@simulated(Pods)
async def test_a_disk_that_keeps_damaging_files_is_left_to_an_operator(pods: Pods) -> None:
    await serve_with_data(pods)
    data_dir = pods.path / "n3"
    for number, name in enumerate(("identity.json", "peers.json", "log/high-water", "starts.json")):
        await pods.stop("n3")
        (data_dir / name).write_text("damaged")
        pods.start("n3")
        if number == 3:
            await pods.logs("it has rejoined 3 times")
            shutil.rmtree(data_dir / "set-aside-2")
        await pods.ready("n3")
        await assert_has_data(pods, "n3")
    assert len(set_aside.directories(str(data_dir))) == 3


@simulated(Pods)
async def test_a_volume_that_returns_after_its_member_was_replaced_rejoins(pods: Pods) -> None:
    await serve_with_data(pods)
    await pods.stop("n3")
    volume = (pods.path / "n3").rename(pods.path / "volume")
    await pods.serve("n3")
    await pods.lose("n3")
    volume.rename(pods.path / "n3")
    await pods.serve("n3")
    await assert_has_data(pods, "n3")
    assert "the cluster has since replaced that member" in pods.log


@pytest.mark.parametrize("is_damaged", [False, True])
@simulated(Pods)
async def test_a_member_that_was_removed_does_not_rejoin(pods: Pods, is_damaged: bool) -> None:
    await serve_with_data(pods)
    await pods.stop("n3")
    async with pods.client("n1") as client:
        await client.member_remove(await find_member(client, "n3"))
    if is_damaged:
        damage_log(pods.path / "n3")
    await pods.is_refused("n3", *((StorageError, "corrupt") if is_damaged else (MemberRemoved, "removed")))
    assert not set_aside.directories(str(pods.path / "n3"))


@simulated(Pods)
async def test_a_damaged_directory_is_kept_from_a_cluster_that_was_founded_again(pods: Pods) -> None:
    await serve_with_data(pods)
    await pods.stop("n3")
    damage_log(volume := (pods.path / "n3").rename(pods.path / "volume"))
    await pods.lose("n1", "n2")
    await pods.serve(*THREE)
    await pods.lose("n3")
    volume.rename(pods.path / "n3")
    pods.start("n3")
    await pods.logs("seems to belong to another cluster")

    await pods.lose("n1", "n2")
    pods.start("n1", "n2")
    await pods.logs("is not the initial member listed at that address")
    assert not set_aside.directories(str(pods.path / "n3"))


@pytest.mark.parametrize("case", ["without the flag", "alone", "log on another disk"])
@simulated(Pods)
async def test_a_damaged_member_that_cannot_rejoin_exits(pods: Pods, case: str) -> None:
    pods.flags = [] if case == "without the flag" else pods.flags
    pods.listed = ("n1",) if case == "alone" else ("n1", "n2")
    await pods.serve(*pods.listed)
    await pods.stop("n1")
    if case == "log on another disk":
        (pods.path / "n1/log").symlink_to((pods.path / "n1/log").rename(pods.path / "disk"))
    (pods.path / "n1/starts.json").write_text("damaged")
    await pods.is_refused("n1", StorageError, "starts.json")


@simulated(Pods)
async def test_members_that_wait_notice_their_volumes(pods: Pods) -> None:
    await serve_with_data(pods)
    await pods.stop(*THREE)
    volumes = {name: (pods.path / name).rename(pods.path / f"{name}.volume") for name in ("n2", "n3")}
    pods.events.clear()
    pods.start(*THREE)
    await until(lambda: pods.log.count("quorumlog manual backup") >= 4, "both wait", 40)
    for name, volume in volumes.items():
        (pods.path / name).rename(pods.path / f"{name}.hidden")
        volume.rename(pods.path / name)
    await pods.ready(*THREE)
    await assert_has_data(pods, "n2")


@simulated(Pods)
async def test_a_member_whose_log_volume_is_late_is_not_replaced(pods: Pods) -> None:
    await serve_with_data(pods)
    await pods.stop("n3")
    log = pods.path / "n3" / "log"
    volume = log.rename(pods.path / "volume")
    log.mkdir()
    await pods.is_refused("n3", StorageError, "log")
    volume.rename(log)
    await pods.serve("n3")
    assert not set_aside.directories(str(log.parent))


@pytest.mark.parametrize("hidden", ["n1", "n1/state"])
@simulated(Pods)
async def test_a_running_member_stops_when_a_volume_hides_its_directory(pods: Pods, hidden: str) -> None:
    pods.listed = ("n1",)
    await pods.serve("n1")
    shutil.copytree((pods.path / hidden).rename(pods.path / "hidden"), pods.path / hidden)
    with pytest.raises(StorageError, match="another data directory has appeared"):
        await pods.exits("n1")


@simulated(Pods)
async def test_members_that_never_started_are_found_by_name(pods: Pods) -> None:
    pods.flags = ["--initial-cluster-allow-missing"]
    await pods.serve("n1", "n2")
    async with pods.client("n1") as one, pods.client("n2") as other:
        await one.member_add(pods.urls["n4"], is_learner=True, name="nœud 4")
        assert sorted(each.name for each in (await other.member_list()).members) == ["", "", "n1", "n2"]
        for name in ("nœud 4", "n3"):
            await other.member_remove(await find_member(other, name))
        assert sorted(each.name for each in (await other.member_list()).members) == ["n1", "n2"]
