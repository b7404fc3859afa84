"""A stopped cluster of an old release starts with the current code, and needs no command to be upgraded."""

import shutil
from pathlib import Path

import pytest

from quorumlog import Coordinator, Run, Saga, Workflows
from tests.compatibility.nodes import QUORUMLOG, Nodes
from tests.compatibility.scenarios import DOCUMENTS, STORE
from tests.compatibility.scenarios.transactions import PARTICIPANT, participant
from tests.support.cluster.cluster import run, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.releases import RELEASES, Release

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_ports")]

from_the_first_release = pytest.mark.parametrize("release", RELEASES[:1], ids=str)


async def work(nodes: Nodes, name: str) -> None:
    """Write a key, and run a saga and a workflow. Check that all members that run are equal after that."""
    urls, steps = [nodes.urls[index] for index in nodes.running()], []
    flows = Workflows("shop", urls)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(lambda: steps.append(run.id))

    async with participant({}) as calls, Coordinator(urls) as coordinator, flows:
        await coordinator.run(Saga(gid=f"saga-{name}").step(f"{PARTICIPANT}/pay", payload=1))
        await order.run(name)
    assert (set(calls), steps) == ({"/pay 1"}, [name])
    async with nodes.client() as client:
        written = await client.put(name)
    await verify_equal_members(nodes, written.header.revision, nodes.running())


@from_the_first_release
async def test_a_cluster_gets_all_features(release: Release, tmp_path: Path) -> None:
    STORE.unpack(release, tmp_path)
    with Nodes(tmp_path, size=3, has_coordinator=True) as nodes:
        await nodes.serve()
        await work(nodes, "first")
        await nodes.wait_for_features()
        await work(nodes, "second")


@from_the_first_release
async def test_a_member_that_is_down_only_delays_the_features(release: Release, tmp_path: Path) -> None:
    expected = STORE.unpack(release, tmp_path)
    with Nodes(tmp_path, size=3, has_coordinator=True) as nodes:
        await nodes.serve(0, 2)
        await work(nodes, "first")
        async with nodes.client() as client:
            assert (await client.status(nodes.endpoints[0])).storage_format == 2
            await client.member_remove(expected["cluster"]["members"]["n2"]["ID"])
        await nodes.wait_for_features()
        await work(nodes, "second")


async def check_old_format_is_kept(nodes: Nodes, expected: dict) -> None:
    async def doctor_says_why() -> bool:
        _, output, _ = await run(*QUORUMLOG, "doctor", "--endpoints", nodes.endpoints[0])
        return f"--quota-backend-bytes from {expected['quota_bytes']}" in " ".join(output.split())

    await nodes.serve(quota_backend_bytes=str(expected["quota_bytes"]))
    await wait_until(doctor_says_why, "doctor says why the format is kept")
    async with nodes.client() as client:
        await client.put("new", "yes")
        status = await client.status(nodes.endpoints[0])
        assert status.storage_format == 2 and status.db_size_bytes > expected["quota_bytes"] / 2
        hashed = await client.hash_kv(nodes.endpoints[0], revision=expected["revision"])
        assert hashed.hash == expected["hash"]


@pytest.mark.parametrize("release", DOCUMENTS.releases, ids=str)
async def test_a_format_waits_until_it_fits_the_quota(release: Release, tmp_path: Path) -> None:
    expected, backup = DOCUMENTS.unpack(release, tmp_path), tmp_path / "backup.snap"
    with Nodes(tmp_path) as nodes:
        await check_old_format_is_kept(nodes, expected)
        await nodes.ctl("snapshot", "save", str(backup))
        await nodes.shut_down()
        shutil.rmtree(nodes.members[0].data_dir)
        await nodes.restore(backup)
        await check_old_format_is_kept(nodes, expected)
        await nodes.shut_down()

        await nodes.serve(quota_backend_bytes=str(20 * expected["quota_bytes"]))
        await nodes.wait_for_features()
        await nodes.ctl("put", "newest", "yes")
