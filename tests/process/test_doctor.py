"""What `quorumlog doctor` and the metrics say about real members, with TLS, a learner and an ack policy."""

import asyncio
import json
import sys
from functools import partial
from urllib.request import urlopen

import pytest

from kvstore.client import AckSettings
from quorumlog_cli.doctor.observations import samples
from tests.support.cluster.cluster import run, wait_until
from tests.support.cluster.troubles import LEARNER, VOTERS, NeverExiting, hanging_flush
from tests.support.etcd import ETCDCTL

pytestmark = [pytest.mark.ours, pytest.mark.slow]


@pytest.fixture
async def cluster(make_cluster):
    cluster = make_cluster(made_by=NeverExiting)
    async with cluster.serving():
        yield cluster


async def failing_reads(cluster, *flags: str) -> dict[str, bool]:
    """Return the members whose reads fail according to doctor, each with whether that is urgent."""
    endpoints = f"--endpoints={cluster.endpoints[LEARNER]},{cluster.endpoints[0]}"
    _, out, err = await run(sys.executable, "-m", "quorumlog", "doctor", "-o", "json", endpoints, *flags)
    assert out, err
    return {each["where"]: each["urgent"] for each in json.loads(out) if "linearizable" in each["what"]}


async def test_any_user_finds_the_members_that_apply_nothing(cluster) -> None:
    async def etcdctl(*lines: str) -> None:
        for line in lines:
            assert not (await run(ETCDCTL, f"--endpoints={cluster.endpoints[1]}", *line.split()))[0]

    async def are_well() -> bool:
        return not await failing_reads(cluster, "--user=app:two")

    await etcdctl("user add root:one", "user add app:two", "user grant-role root root", "auth enable")
    cluster.client = partial(cluster.client, user="root", password="one")
    async with hanging_flush(cluster, 0), hanging_flush(cluster, LEARNER):
        assert await failing_reads(cluster, "--user=app:two") == {"n1": True, "n4": False}
    await wait_until(are_well, "all members serve reads again")


async def test_a_dead_voter_is_unreachable_and_an_unmet_policy_fails_no_read(cluster) -> None:
    def unreachable() -> list[float]:
        with urlopen(f"http://{cluster.endpoints[0]}/metrics") as page:
            return sorted(each.value for each in samples(page.read().decode(), "quorumlog_voter_unreachable"))

    async def is_unmet() -> bool:
        async with cluster.client(0) as client:
            return (await client.ack_status(client.endpoints[0])).health.is_met is False

    async with cluster.client(*VOTERS) as client:
        await client.ack_set(AckSettings(replicas=3, counts_learners=True, wait_point="before_apply"))
    assert await asyncio.to_thread(unreachable) == [0, 0]
    cluster.kill(2 if await cluster.leader() == 1 else 1)
    await wait_until(lambda: asyncio.to_thread(lambda: unreachable() == [0, 1]), "a voter is unreachable")
    await wait_until(is_unmet, "the policy is unmet")
    assert not await failing_reads(cluster)


async def test_an_even_number_of_voters_gets_a_remark_but_no_finding(make_cluster) -> None:
    cluster = make_cluster(size=2)
    cluster.start(0, 1)
    await cluster.wait_healthy()

    async def remark() -> str:
        endpoints = f"--endpoints={cluster.endpoints[0]}"
        status, out, err = await run(sys.executable, "-m", "quorumlog", "doctor", "--tolerance", endpoints)
        return out if (status, err) == (0, "") and out.startswith("all is well\n") else ""

    assert "2 voters tolerate no more failures than 1" in await wait_until(remark, "doctor finds nothing")
