"""Real nodes beside copies of their data directories, and beside a second cluster with their settings."""

import shutil
from collections import defaultdict
from pathlib import Path

import pytest

from raft import CopyOfMember, Node, NodeConfig, OutsiderKind, members_at
from raft.runtime.startup import bootstrap_fingerprint
from tests.support.ports import free_port
from tests.support.raft.cluster import ELECTION_TICKS, TICK_S, until
from tests.support.raft.machines import Shelf, ShelfMachine

FAST = {"tick_interval_s": TICK_S, "election_timeout_ticks": ELECTION_TICKS, "log_segment_bytes": 1 << 20}


class Site:
    def __init__(self, path: Path) -> None:
        self.path, self.started, self.shelves = path, [], defaultdict(Shelf)

    async def start(self, name: str, **settings) -> Node:
        config = NodeConfig(data_dir=str(self.path / name), **FAST, **settings)
        node = await Node.start(config, ShelfMachine(self.shelves[name]))
        self.started.append(node)
        return node

    async def start_elsewhere(self, name: str) -> Node:
        return await self.start(name, peer_urls=(f"http://127.0.0.1:{free_port()}",))

    async def found(self, prefix: str, members) -> list[Node]:
        nodes = [await self.start(f"{prefix}{i}", node_id=i, members=members) for i in members]
        for node in nodes:
            await node.propose(b"add x 1", timeout_s=30)
        return nodes

    def copy(self, name: str, to: str) -> None:
        shutil.copytree(self.path / name, self.path / to)


@pytest.fixture
async def site(tmp_path: Path):
    site = Site(tmp_path)
    yield site
    for node in site.started:
        await node.stop()


def addresses(count: int):
    return members_at(*(f"127.0.0.1:{free_port()}" for _ in range(count)))


def mark_of(node: Node) -> int:
    return bootstrap_fingerprint(node._parts.directory, node._core)()


@pytest.mark.slow
async def test_a_copy_stays_stopped_until_the_operator_makes_it_the_member(site: Site) -> None:
    first, *_ = await site.found("n", addresses(3))
    await first.stop()
    site.copy("n1", "copy")
    first = await site.start("n1")
    with pytest.raises(CopyOfMember, match="which is running"):
        await site.start_elsewhere("copy")
    assert await first.propose(b"add x 1", timeout_s=30) == 4
    await first.stop()
    with pytest.raises(CopyOfMember, match=r"delete the file .*copy\.json"):
        await site.start_elsewhere("copy")
    (site.path / "copy" / "copy.json").unlink()
    moved = await site.start_elsewhere("copy")
    assert await moved.propose(b"add x 1", timeout_s=30) == 5


@pytest.mark.slow
async def test_a_member_takes_over_from_a_copy_that_led_while_it_was_down(site: Site, caplog) -> None:
    first, *others = await site.found("n", addresses(3))
    await first.stop()
    site.copy("n1", "copy")
    copy = await site.start_elsewhere("copy")
    await copy.propose(b"add x 1", timeout_s=30)
    await until(lambda: all(1 in node.status().connected for node in others), "both dial the copy")
    if copy.leader != 1:
        await others[copy.leader - 2].transfer_leadership(1, timeout_s=30)
    first = await site.start("n1")
    with pytest.raises(CopyOfMember):
        await copy.wait_stopped()
    assert await first.propose(b"add x 1", timeout_s=30) == 5
    assert "n1 is an older copy" in caplog.text, "it must not vote before it has what the copy acknowledged"


@pytest.mark.slow
@pytest.mark.parametrize("is_old_running", [False, True])
async def test_a_displaced_member_returns_once_the_list_names_it(site: Site, is_old_running: bool) -> None:
    old, second, _ = await site.found("n", addresses(3))
    await old.stop()
    site.copy("n1", "moved")
    moved = await site.start_elsewhere("moved")
    await moved.propose(b"add x 1", timeout_s=30)
    old = await site.start("n1")
    with pytest.raises(CopyOfMember):
        await moved.wait_stopped()
    await old.read_barrier(timeout_s=30)
    if not is_old_running:
        await old.stop()
    await second.read_barrier(timeout_s=30)
    await second.update_member(1, moved.config.peer_urls, timeout_s=30)
    await second.read_barrier(timeout_s=30)
    moved = await site.start("moved", peer_urls=moved.config.peer_urls)
    await moved.read_barrier(timeout_s=30)
    assert await moved.propose(b"add x 1", timeout_s=30) == 5
    assert not (site.path / "moved" / "copy.json").exists()


@pytest.mark.slow
async def test_a_marked_copy_must_answer_at_the_listed_address_itself(site: Site) -> None:
    first, _ = await site.found("n", addresses(2))
    await first.stop()
    site.copy("n1", "copy")
    first = await site.start("n1")
    elsewhere = (f"http://127.0.0.1:{free_port()}",)
    for _ in ("the member runs", "it is down"):
        with pytest.raises(CopyOfMember):
            await site.start("copy", listen_peer_urls=elsewhere)
        await first.stop()
    await site.start("copy")


async def test_the_copy_of_a_member_without_peers_is_a_cluster_of_its_own(site: Site) -> None:
    [only] = await site.found("n", addresses(1))
    await only.stop()
    site.copy("n1", "copy")
    await site.start("n1")
    await site.start_elsewhere("copy")


@pytest.mark.slow
async def test_two_foundings_leave_each_other_alone(site: Site) -> None:
    members = addresses(3)
    for node in await site.found("real", members):
        await node.stop()
    replaced, *empty = await site.found("empty", members)
    await replaced.stop()
    real = await site.start("real1")
    await until(lambda: len(real.status().unreached) == 2, "it is refused by both")
    assert all("another cluster" in why for why in real.status().unreached.values())
    for node in empty:
        assert OutsiderKind.OTHER_FOUNDING in node.transport_stats.outsiders.handshakes
        await node.propose(b"add y 1", timeout_s=30)
    await empty[0].stop()
    await site.start("real2")
    assert await real.propose(b"add x 1", timeout_s=30) == 4


async def test_the_mark_outlasts_the_log_and_reaches_members_that_join_later(site: Site) -> None:
    [first] = await site.found("n", addresses(1))
    mark = mark_of(first)
    await first.compact_log(timeout_s=30)
    await first.stop()
    first = await site.start("n1")
    url = f"http://127.0.0.1:{free_port()}"
    await first.add_member(2, [url], is_learner=True, timeout_s=30)
    config = NodeConfig(data_dir=str(site.path / "n2"), peer_urls=(url,), **FAST)
    joined = await Node.join(config, ShelfMachine(Shelf()), first.config.own_peer_urls, is_learner=True)
    site.started.append(joined)
    await joined.read_barrier(timeout_s=30)
    assert joined.status().snapshot_index and mark_of(first) == mark_of(joined) == mark != 0
