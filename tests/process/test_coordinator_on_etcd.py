"""`quorumlog coordinator` on a real etcd. tests/soak/bank.py kills both at random."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import pytest
from aiohttp.test_utils import TestServer

from coordinator.storage import keys
from kvstore.client import Client, OutcomeUnknown
from quorumlog import Run, Schedule, Workflows
from tests.soak import in_flight
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import (
    ETCD_VARIABLE,
    HANG_S,
    LocalCluster,
    command_of,
    etcd_tool,
    run,
    wait_until,
)
from tests.support.cluster.coordinators import CoordinatorsOnEtcd
from tests.support.coordinator.over_grpc import Recorder
from tests.support.coordinator.real import Shop
from tests.support.etcd import ETCDCTL
from tests.support.grpc_protos import dtm_services, request_of
from tests.support.ports import free_port

pytestmark = [pytest.mark.ours, pytest.mark.slow]

QUORUMLOG = command_of("quorumlog")[0]
TOKEN = "0123456789abcdef"
TESTS = Path(__file__).parents[1]
WITH_A_REAL_STORE = (
    "coordinator/api/test_dtmcli.py",
    "coordinator/api/test_workflows.py",
    "library/test_with_coordinator.py",
    "library/workflows/test_blocking.py",
    "library/workflows/test_serve.py",
)


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[LocalCluster]:
    """One member, which is not started yet."""
    flags = ["--unsafe-no-fsync", "--quota-backend-bytes", str(16 << 20)]
    with LocalCluster(tmp_path / "etcd", kind="etcd", size=1, extra_args=flags) as cluster:
        yield cluster
    cluster.remove_data()


@asynccontextmanager
async def started(etcd: LocalCluster, size: int = 1) -> AsyncIterator[CoordinatorsOnEtcd]:
    with CoordinatorsOnEtcd(etcd.directory.parent / "coordinators", etcd, size=size) as cluster:
        etcd.start()
        cluster.start()
        await cluster.wait_healthy()
        yield cluster


async def ask(url: str, body: Any = None) -> tuple[int, str]:
    method, headers = "GET" if body is None else "POST", {"Authorization": f"Bearer {TOKEN}"}
    async with aiohttp.request(method, url, json=body, headers=headers) as response:
        return response.status, await response.text()


async def submit(
    cluster: CoordinatorsOnEtcd, gid: str, action: str = "", payload: str = ""
) -> tuple[int, str]:
    """Submit a saga of one step until the answer is no 503, as a client would."""
    saga = {
        "gid": gid,
        "trans_type": "saga",
        "steps": [{"action": action, "compensate": ""}],
        "payloads": [payload],
    }

    async def answer() -> tuple[int, str] | None:
        status, text = await ask(f"{cluster.urls[0]}/api/dtmsvr/submit", saga)
        return None if status == 503 else (status, text)

    return await wait_until(answer, f"{gid} is answered", poll_s=0.2)


async def until_it_says(url: str, text: str) -> None:
    async def says() -> bool:
        return text in (await ask(url))[1]

    await wait_until(says, f"{url} says {text}", poll_s=0.2)


async def etcdctl(endpoint: str, *words: str) -> None:
    status, _, errors = await run(ETCDCTL, "--endpoints", endpoint, "--command-timeout", "60s", *words)
    assert status == 0, errors


async def test_the_tests_with_a_real_store_also_pass_on_etcd(tmp_path: Path) -> None:
    pytest_on_etcd = (
        "env",
        "QUORUMLOG_TEST_KIND=etcd",
        sys.executable,
        "-m",
        "pytest",
        f"--basetemp={tmp_path}",
    )
    files = [str(TESTS / name) for name in WITH_A_REAL_STORE]
    status, output, _ = await run(*pytest_on_etcd, "-p", "no:cacheprovider", *files, timeout_s=6 * HANG_S)
    assert status == 0, output


async def test_others_take_over_from_a_process_and_a_member_that_die(tmp_path: Path) -> None:
    participant = in_flight.Participant()
    async with started(LocalCluster(tmp_path / "etcd", kind="etcd"), size=2) as cluster:
        await in_flight.submit(cluster, f"http://127.0.0.1:{participant.port}/", 20)
        await until_it_says(f"{cluster.urls[1]}/v1/status", '"n1"')
        leader = await cluster.etcd.leader()
        cluster.kill(0)
        cluster.etcd.kill(leader)
        async with participant.listening():
            await until_it_says(f"{cluster.urls[1]}/v1/status", '"unfinished": 0')
        assert len(participant.calls) == 20

        async def shows_the_loss() -> bool:
            view = json.loads((await ask(f"{cluster.urls[1]}/v1/cluster"))[1])
            assert view["store"] == "etcd"
            reachable = [member["is_reachable"] for member in view["members"]]
            return reachable == [index != leader for index in range(3)] and view["leader"] not in (
                None,
                f"n{leader + 1}",
            )

        await wait_until(shows_the_loss, "the view has the new leader")
        assert await cluster.stop(1) == 0
    cluster.etcd.remove_data()


async def test_workflows_with_locks_and_schedules(etcd: LocalCluster) -> None:
    async with started(etcd, size=2) as cluster:
        flows, is_due = Workflows("shop", cluster.urls), asyncio.Event()
        keys_of = {f"w{number}": 1 if number else 100 for number in range(10)}
        absent, have_met = {*keys_of}, asyncio.Event()

        async def meet(gid: str) -> None:
            """Let all ask for their locks at the same time."""
            absent.discard(gid)
            if not absent:
                have_met.set()
            await have_met.wait()

        async def note() -> None:
            is_due.set()

        @flows.workflow
        async def locker(run: Run) -> int:
            await run.step(meet, run.id)
            return await run.lock(*(f"key {number}" for number in range(keys_of[run.id])))

        @flows.workflow
        async def tick(run: Run) -> None:
            await run.step(note)

        async with flows, asyncio.timeout(HANG_S):
            tokens = await asyncio.gather(*map(locker.run, keys_of))
            assert len({*tokens}) == len(tokens)
            await tick.schedule("often", Schedule("@every 1s"))
            await is_due.wait()


async def test_a_full_etcd_stops_transactions_until_it_has_room(etcd: LocalCluster) -> None:
    shop = Shop()
    async with started(etcd) as cluster, Client(etcd.endpoints, timeout_s=HANG_S) as client:
        monitor, port = f"http://{cluster.endpoints[0]}", free_port()
        assert (await submit(cluster, "before", f"http://127.0.0.1:{port}/"))[0] == 200
        with pytest.raises(OutcomeUnknown, match="space exceeded"):
            for _ in range(100):
                await client.put("foreign", bytes(1 << 20))
        await until_it_says(f"{monitor}/health", "ALARM NOSPACE")
        await until_it_says(f"{monitor}/metrics", "\nquorumlog_no_space 1")
        assert (await submit(cluster, "refused"))[0] == 429
        assert await cluster.stop(0) == 0
        cluster.start()
        await cluster.wait_healthy()
        assert "before" in (await run(QUORUMLOG, "tx", "list", "--coordinator", cluster.urls[0]))[1]

        await client.compact((await client.delete("foreign")).header.revision, physical=True)
        await etcdctl(etcd.endpoints[0], "defrag")
        await etcdctl(etcd.endpoints[0], "alarm", "disarm")
        await until_it_says(f"{monitor}/health", '"health":"true"')
        async with TestServer(shop.app, port=port):
            await run(QUORUMLOG, "tx", "retry", "before", "--coordinator", cluster.urls[0])
            await cluster.finish(HANG_S)
        assert (await submit(cluster, "after"))[0] == 200


async def test_a_shorter_retention_empties_a_full_etcd(etcd: LocalCluster) -> None:
    async with started(etcd) as cluster, Client(etcd.endpoints, timeout_s=HANG_S) as client:
        payload = json.dumps("x" * 900_000)
        for number in range(4):
            assert (await submit(cluster, f"old{number}", payload=payload))[0] == 200
        await cluster.finish(HANG_S)
        with pytest.raises(OutcomeUnknown, match="space exceeded"):
            for number in range(100):
                await client.put(f"foreign{number}", bytes(1 << 20))
        assert await cluster.stop(0) == 0
        cluster.start(coordinator_retention="1s")
        await cluster.wait_healthy()

        async def is_trimmed() -> bool:
            return not any(kv.key.endswith(b"/request") for kv in await client.get_prefix(keys.GROUP))

        await wait_until(is_trimmed, "the payloads are deleted", poll_s=0.2)
        # etcd overshoots its quota, and a write copies the large values in its page. Neither is predictable.
        for each in range(number + 1):
            await client.delete(f"foreign{each}")
        await client.compact((await client.range("foreign")).header.revision, physical=True)
        await etcdctl(etcd.endpoints[0], "defrag")
        await etcdctl(etcd.endpoints[0], "alarm", "disarm")
        await until_it_says(f"http://{cluster.endpoints[0]}/health", '"health":"true"')
        assert (await submit(cluster, "old0", payload="{}"))[0] == 409
        assert (await submit(cluster, "new", payload=payload))[0] == 200


async def test_participants_are_found_by_name_and_etcd_is_never_called(etcd: LocalCluster) -> None:
    shop = Shop()
    async with started(etcd) as cluster, Client(etcd.endpoints) as client, TestServer(shop.app) as service:
        member = etcd.members[0]
        for url in (f"http://{member.endpoint}", member.peer_url, f"http://{cluster.endpoints[0]}"):
            status, text = await submit(cluster, "own", url)
            assert status == 400 and "belongs to this cluster" in text
        await client.put("services/shop/1", json.dumps({"Addr": f"127.0.0.1:{service.port}"}))
        assert (await submit(cluster, "named", "http://shop.quorumlog.alt/pay"))[0] == 200
        assert await shop.paths(1) == ["/pay"]


async def test_names_of_go_zero_and_kratos_over_grpc(etcd: LocalCluster) -> None:
    async with started(etcd) as cluster, Client(etcd.endpoints) as client, Recorder().running() as service:
        address = f"127.0.0.1:{service.port}"
        await client.put("pay.rpc/7587", address)
        await client.put("/microservices/pay/a", json.dumps({"endpoints": [f"grpc://{address}"]}))
        steps = [
            {"action": f"{name}/t.Test/Do"} for name in ("etcd://127.0.0.1:1/pay.rpc", "discovery:///pay")
        ]
        saga = {"gid": "g", "trans_type": "saga", "steps": steps, "payloads": [{"base64": "/w=="}] * 2}
        async with grpc.aio.insecure_channel(cluster.urls[0].removeprefix("http://")) as channel:
            await dtm_services.DtmStub(channel).Submit(request_of(saga))
        assert [(await service.next()).message for _ in steps] == [b"\xff"] * 2


async def test_after_a_restore_of_etcd_it_exits_and_starts_paused(etcd: LocalCluster, tmp_path: Path) -> None:
    member, snapshot = etcd.members[0], str(tmp_path / "snapshot")
    async with started(etcd) as cluster:
        await submit(cluster, "old")
        await etcdctl(member.endpoint, "snapshot", "save", snapshot)
        etcd.kill(0)
        await until_it_says(f"http://{cluster.endpoints[0]}/metrics", "\nquorumlog_store_available 0")
        etcd.wipe(0)
        status, _, errors = await run(
            *(etcd_tool("etcdutl"), "snapshot", "restore", snapshot, "--data-dir", str(member.data_dir)),
            *("--name", member.name, "--initial-cluster", f"{member.name}={member.peer_url}"),
            *("--initial-advertise-peer-urls", member.peer_url, "--initial-cluster-token", "restored"),
        )
        assert status == 0, errors
        etcd.start()
        assert await cluster.wait_exit(0) == 1
        assert "cluster id has changed" in cluster.members[0].log_tail()
        cluster.start()
        await cluster.wait_healthy()
        assert (await submit(cluster, "new"))[0] == 423
        assert (await run(QUORUMLOG, "tx", "resume", "--yes", "--coordinator", cluster.urls[0]))[0] == 0
        assert (await submit(cluster, "new"))[0] == 200


async def test_tls_and_a_password(etcd: LocalCluster, tmp_path: Path) -> None:
    make_authority(tmp_path)
    make_certificate(tmp_path, "own")
    ca, cert, key, password = (str(tmp_path / name) for name in ("ca.crt", "own.crt", "own.key", "password"))
    plain, secure = etcd.endpoints[0], f"127.0.0.1:{free_port()}"
    listen = f"http://{plain},https://{secure}"
    etcd.start(listen_client_urls=listen, cert_file=cert, key_file=key, trusted_ca_file=ca)
    await etcd.wait_healthy()
    for words in (
        "role add quorumlog",
        f"role grant-permission quorumlog --prefix readwrite {keys.PREFIX}",
        "user add quorumlog:open-sesame",
        "user grant-role quorumlog quorumlog",
        "user add stranger:open-sesame",
        "user add root:root",
        "auth enable",
    ):
        await etcdctl(plain, *words.split())
    flags = {"store": f"etcds://{secure}", "store_cacert": ca, "store_cert": cert, "store_key": key}
    flags |= {"store_user": "quorumlog", "store_password_file": password}
    with CoordinatorsOnEtcd(tmp_path / "coordinators", etcd, size=1) as cluster:
        for user, given, said in (
            ("quorumlog", "wrong", "password"),
            ("stranger", "open-sesame", "permission denied"),
        ):
            Path(password).write_text(f"{given}\n")
            status, _, errors = await run(*cluster.command(0, **flags | {"store_user": user}))
            assert status == 2 and said in errors and given not in errors
        cluster.start(**flags)
        await cluster.wait_healthy()
        assert (await submit(cluster, "first"))[0] == 401
        await cluster.stop(0)
        (tmp_path / "tokens").write_text(f"{TOKEN} operate\n")
        cluster.start(**flags, coordinator_token_file=str(tmp_path / "tokens"))
        await cluster.wait_healthy()
        assert (await submit(cluster, "first"))[0] == 200
        await etcd.stop(0)  # which ends all tokens
        etcd.start(listen_client_urls=listen, cert_file=cert, key_file=key, trusted_ca_file=ca)
        assert (await submit(cluster, "second"))[0] == 200
        await until_it_says(f"{cluster.urls[0]}/v1/transactions/second", "succeed")
        await etcdctl(plain, "--user", "root:root", "user", "delete", "quorumlog")
        assert await cluster.wait_exit(0) == 2
        assert "--store-user" in cluster.members[0].log_tail()


@pytest.mark.parametrize("has_user", [False, True])
async def test_a_later_auth_enable_closes_the_port(
    etcd: LocalCluster, has_user: bool, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text("root")
    flags = {"store_user": "root", "store_password_file": str(tmp_path / "password")} if has_user else {}
    with CoordinatorsOnEtcd(tmp_path / "coordinators", etcd, size=1) as cluster:
        etcd.start()
        cluster.start(**flags)
        await cluster.wait_healthy()
        assert (await submit(cluster, "first"))[0] == 200
        await etcdctl(etcd.endpoints[0], "user", "add", "root:root")
        await etcdctl(etcd.endpoints[0], "auth", "enable")
        await until_it_says(f"{cluster.urls[0]}/v1/status", "--coordinator-token-file")
        assert (await submit(cluster, "second"))[0] == 401
        await until_it_says(f"http://{cluster.endpoints[0]}/metrics", "\nquorumlog_coordinator_closed 1")


async def test_it_warns_of_an_etcd_that_can_lose_writes_or_fill_up(etcd: LocalCluster, monkeypatch) -> None:
    monkeypatch.delenv(ETCD_VARIABLE, raising=False)
    async with started(etcd) as cluster:
        log = cluster.members[0].log_tail()
    assert f"{etcd.endpoints[0]} runs etcd 3.5.1, which can lose committed writes" in log
    assert "has not compacted its history" in log


async def test_members_of_quorumlog_are_refused(tmp_path: Path) -> None:
    ours = LocalCluster(tmp_path / "ours", size=1)
    with CoordinatorsOnEtcd(tmp_path / "coordinators", ours, size=1) as cluster:
        ours.start()
        await ours.wait_healthy()
        status, _, errors = await run(*cluster.command(0))
    assert status == 2 and "not of etcd" in errors
