"""Data moves from a real etcd to our members, and back. tests/soak/kubernetes.py does it with Kubernetes."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kvstore.client import Client, HistoryCompacted, PermissionDenied, Put, RequestRefused, Txn
from quorumlog import Run, Workflows
from tests.process.conftest import MakeCluster
from tests.soak import in_flight
from tests.support.cluster.cluster import HANG_S, LocalCluster, etcd_tool, etcd_version, started
from tests.support.cluster.coordinators import Coordinators, CoordinatorsOnEtcd
from tests.support.cluster.migration import QUORUMLOG, move, must, restore, save

pytestmark = [pytest.mark.ours, pytest.mark.slow]

ROOT = "--user=root:root-secret"
USERS = (
    "user add root:root-secret",
    "user grant-role root root",
    "user add app:app-secret",
    "role add app",
    "role grant-permission app --prefix readwrite app/",
    "user grant-role app app",
    "user add certificate --no-password",
    "auth enable",
)


def client_of(cluster: LocalCluster, user: str = "") -> Client:
    return Client(cluster.endpoints, user=user, password=user and f"{user}-secret", timeout_s=HANG_S)


async def etcdctl(cluster: LocalCluster, *words: str) -> str:
    return await must(etcd_tool("etcdctl"), f"--endpoints={cluster.endpoints[0]}", *words)


async def write(client: Client, seed: int) -> int:
    """Write history around a compaction, and return the compact revision."""
    random, lease = Random(seed), await client.lease_grant(600 + seed)
    for round_ in range(60):
        keys = [b"app/%d\x00\xff" % number for number in random.sample(range(400), 20)]
        puts = [Put(key, random.randbytes(random.choice([0, 30, 5000]))) for key in keys]
        revision = (await client.txn(Txn().then(*puts))).header.revision
        if round_ == 30:
            await client.compact(compacted := revision, physical=True)
        if round_ % 7 == 0:
            await client.delete_prefix(f"app/{random.randrange(10, 40)}")
    await client.put("app/large", random.randbytes(1_400_000))
    await client.put(f"app/leased/{seed}", lease=lease)
    await client.delete("app/large")
    return compacted


async def contents(cluster: LocalCluster, compacted: int) -> dict[str, Any]:
    """Return what clients can see."""
    async with client_of(cluster, "root") as client:
        revision, events = (await client.range("app/")).header.revision, []
        async with aclosing(client.watch_prefix("app/", start_revision=compacted)) as watch:
            async for event in watch:
                events.append(event)
                if event.kv.mod_revision == revision:
                    break
        with pytest.raises(RequestRefused, match="compacted"):
            await client.range("app/", revision=compacted - 1)
        leases = [await client.lease_status(each, keys=True) for each in sorted(await client.lease_list())]
        history = [
            list(await client.get_prefix("app/", revision=each)) for each in (compacted, revision - 1, 0)
        ]
    async with client_of(cluster, "app") as client:
        await client.get("app/")
        with pytest.raises(PermissionDenied):
            await client.get("other")
    return {
        "revision": revision,
        "events": events,
        "history": history,
        "leases": [(each.id, each.ttl_s, each.keys) for each in leases],
        "users": [await etcdctl(cluster, ROOT, *each.split()) for each in ("user list", "role get app")],
    }


async def test_there_and_back(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster(kind="etcd", size=1))
    for words in USERS:
        await etcdctl(cluster, *words.split())
    for seed, kind in enumerate(("quorumlog", "etcd", "quorumlog")):
        async with client_of(cluster, "root") as client:
            compacted = await write(client, seed)
        before = await contents(cluster, compacted)
        await move(cluster, cluster := make_cluster(kind=kind, size=1), ROOT)
        assert await contents(cluster, compacted) == before
        async with client_of(cluster, "root") as client:
            await client.lease_revoke((await client.get(f"app/leased/{seed}")).lease)
            assert await client.get(f"app/leased/{seed}") is None


async def test_an_empty_store_and_a_members_database(make_cluster: MakeCluster) -> None:
    ours, etcd, again = (make_cluster(kind=kind, size=1) for kind in ("quorumlog", "etcd", "quorumlog"))
    await move(await started(ours), etcd)
    async with client_of(etcd) as client:
        assert (await client.put("k", "v")).header.revision == 2
    await etcd.stop(0)
    await restore(
        again, etcd.members[0].data_dir / "member/snap/db", "--skip-hash-check", "--bump-revision=0"
    )
    async with client_of(again) as client:
        assert (await client.get("k")).mod_revision == 2


async def test_a_bumped_revision_stays_and_no_watch_crosses_it(make_cluster: MakeCluster) -> None:
    first, ours, etcd = (make_cluster(kind=kind, size=1) for kind in ("etcd", "quorumlog", "etcd"))
    async with client_of(await started(first)) as client:
        await client.put("k", "v")
    await restore(ours, await save(first), "--bump-revision=1000")
    await move(ours, etcd)
    async with client_of(etcd) as client:
        assert (await client.get("k")).mod_revision == 2
        assert (await client.put("k", "new")).header.revision == 1003
        with pytest.raises(HistoryCompacted):
            await anext(client.watch("k", start_revision=3))


async def test_a_revision_that_etcdutl_has_bumped(make_cluster: MakeCluster) -> None:
    if "--bump-revision" not in await must(etcd_tool("etcdutl"), "snapshot", "restore", "--help"):
        pytest.skip(f"etcd {etcd_version()} cannot bump the revision")
    first, etcd, ours = (make_cluster(kind=kind, size=1) for kind in ("etcd", "etcd", "quorumlog"))
    async with client_of(await started(first)) as client:
        await client.put("k", "v")
    await restore(etcd, await save(first), "--bump-revision=1000", "--mark-compacted")
    await move(etcd, ours)
    async with client_of(ours) as client:
        assert [kv.key for kv in await client.get_prefix("")] == [b"k"]
        assert (await client.put("k", "new")).header.revision == 1003


@pytest.mark.parametrize("target_kind", ["etcd", "quorumlog"])
async def test_open_transactions_finish_after_the_move(target_kind: str, tmp_path: Path) -> None:
    participant, steps, has_begun = in_flight.Participant(), list[str](), asyncio.Event()

    async def note(step: str) -> None:
        steps.append(step)

    async def order(run: Run) -> str:
        await run.step(note, "reserve")
        has_begun.set()
        payment = await run.event("paid")
        await run.step(note, "ship")
        return f"paid by {payment}"

    etcd = LocalCluster(tmp_path / "etcd", kind="etcd", size=1)
    with (
        Coordinators(tmp_path / "ours", size=1) as ours,
        CoordinatorsOnEtcd(tmp_path / "coordinator", etcd, size=1) as on_etcd,
    ):
        source, target = (ours, on_etcd) if target_kind == "etcd" else (on_etcd, ours)
        if source is on_etcd:
            etcd.start()
        await (await started(source)).finish(HANG_S)
        await in_flight.submit(source, f"http://127.0.0.1:{participant.port}/", 5)
        workflow = (flows := Workflows("shop", source.urls)).workflow(order)
        async with flows, asyncio.timeout(HANG_S):
            await workflow.start("order-1")
            await has_begun.wait()

        if target is on_etcd:
            await move(ours, etcd)
            await started(on_etcd)
        else:
            await on_etcd.stop(0)
            await move(etcd, ours)

        async with participant.listening(), asyncio.timeout(HANG_S):
            assert await target.unfinished() == 6 and not participant.calls
            await must(QUORUMLOG, "tx", "resume", "--yes", "--coordinator", target.urls[0])
            workflow = (flows := Workflows("shop", target.urls)).workflow(order)
            async with flows:
                await workflow.send("order-1", "paid", "card")
                assert await workflow.result("order-1") == "paid by card"
            await target.finish(HANG_S)
    assert steps == ["reserve", "ship"] and list(participant.calls.values()) == [1] * 5
    etcd.remove_data()
