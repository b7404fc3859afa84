"""The continuous backup with real processes."""

import asyncio
import json
import random
import re
import resource
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from kvstore.client import Client, ClientError
from kvstore.snapshots.progress import no_progress
from quorumlog.initiator import TOKEN_VARIABLE
from quorumlog_server.archive.survey import Target, survey_for
from tests.coordinator.bank import audit, ledger
from tests.process.backups import QUORUMLOG, Follower, restore, snapshot
from tests.server.archive.archives import hash_of, newest_files, surveyed
from tests.soak.bank import INITIATORS, Bank, Load, exported
from tests.soak.bank_service import SQLITE
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster import links
from tests.support.cluster.cluster import HANG_S, LocalCluster, run, started, wait_until
from tests.support.cluster.coordinators import Coordinators
from tests.support.cluster.faults import kill
from tests.support.ports import free_port
from tests.support.users import ROOT, ROOT_PASSWORD, require_login

pytestmark = [pytest.mark.ours, pytest.mark.slow]

SHORT_LOG = ("--log-bytes-max", "4194304", "--log-segment-bytes", "1048576", "--state-flush-bytes", "1048576")
VALUES_BEYOND_LOG = 40


async def put(client: Client, value: bytes = b"") -> int:
    return (await client.put("key", value)).header.revision


TOKEN = "0123456789abcdef" * 2


class SecureCoordinators(Coordinators):
    """Each member also serves clients with mutual TLS. The health check logs in once that is required."""

    def __init__(self, directory: Path, **settings) -> None:
        super().__init__(directory, **settings)
        make_authority(directory)
        make_certificate(directory, "member")
        self.tls_urls = [f"https://127.0.0.1:{free_port()}" for _ in self.members]
        self.ca, self.cert, self.key = (
            str(directory / name) for name in ("ca.crt", "member.crt", "member.key")
        )
        self.login = {}
        self.token_file = directory / "tokens"
        self.token_file.touch(0o600)
        self.token_file.write_text(f"{TOKEN} submit,read,operate bank\n")

    def command(self, index: int, **changed: str) -> list[str]:
        tls = {"cert_file": self.cert, "key_file": self.key, "trusted_ca_file": self.ca}
        listen = f"http://{self.members[index].endpoint},{self.tls_urls[index]}"
        return [
            *super().command(index, listen_client_urls=listen, **tls, **changed),
            "--client-cert-auth=true",
            f"--coordinator-token-file={self.token_file}",
        ]

    async def wait_healthy(self, indices=None, timeout_s=HANG_S) -> None:
        async def all_serve():
            with suppress(ClientError):
                for endpoint in self.endpoints:
                    async with Client(endpoint, **self.login) as client:
                        await client.get("health")
                return True

        await wait_until(all_serve, "all members serve", timeout_s, poll_s=0.2)


async def quorumlog(*words: str) -> str:
    status, out, err = await run("env", f"{TOKEN_VARIABLE}={TOKEN}", QUORUMLOG, *words)
    assert status == 0, err
    return out


async def strike(cluster: LocalCluster, follower: Follower, client: Client, chance: random.Random) -> None:
    """Kill each member, all of them, and the archiver in between."""
    for victims in ([0], [1], [2], [0, 1, 2]):
        await asyncio.gather(*(kill(cluster, index, chance.uniform(0, 1)) for index in victims))
        await cluster.wait_healthy()
        await follower.has(await put(client))
        await asyncio.sleep(chance.uniform(0, 1))
        follower.close()
        await asyncio.sleep(chance.uniform(0, 1))
        follower.start()
    await follower.has(await put(client))


async def draw_moments(directory: Path, client: Client, chance: random.Random) -> list:
    """Return the flags for twenty moments, each with its revision and the cluster's hash there."""
    spans, moments = surveyed(directory).spans, []
    assert not any(span.follows_gap for span in spans[1:])
    for number in range(20):
        if number % 2:
            revision = chance.randint(spans[0].first.revision, spans[-1].last.revision)
            flags = ("--revision", revision)
        else:
            [span] = chance.choices(spans, [each.last.time_ms - each.first.time_ms for each in spans])
            time_ms = chance.randint(span.first.time_ms, span.last.time_ms)
            revision = survey_for(newest_files(directory), Target(time_ms), no_progress).plan.moment.revision
            flags = ("--time", time.strftime(f"%FT%T.{time_ms % 1000:03}Z", time.gmtime(time_ms // 1000)))
        hashed = await client.hash_kv(client.endpoints[0], revision=revision, timeout_s=HANG_S)
        moments.append((flags, (revision, hashed.hash)))
    return moments


async def resume_and_audit(cluster: Coordinators, load: Load, banks: list[Bank]) -> None:
    """Each transaction must end with exactly its effects, unless it needs attention."""
    coordinator, excused = ("--coordinator", ",".join(cluster.urls)), set()
    await quorumlog("tx", "resume", "--yes", *coordinator)

    async def is_settled():
        listed = json.loads(await quorumlog("tx", "list", "--attention", "-o", "json", *coordinator))
        excused.update(each["gid"] for each in listed["transactions"])
        outcomes = await exported(cluster.urls[0])
        is_open = any(outcomes[gid].status not in ("succeed", "failed") for gid in outcomes.keys() - excused)
        return not (is_open or any(bank.left() for bank in banks)) and outcomes

    outcomes = await wait_until(is_settled, "all transactions are finished or need attention", 300, poll_s=2)
    with ExitStack() as stack:
        databases = [stack.enter_context(closing(bank.connect())) for bank in banks]
        effects, missing = sum(map(ledger.effects, databases), Counter()), ledger.missing(databases)
    # Messages of the outbox need no coordinator. A request that was still on its way may be in no archive.
    orders = {gid: order for gid, order in load.orders.items() if re.fullmatch(r"t\d{6}", gid)}
    unknown = {gid for gid, order in orders.items() if gid not in outcomes and not order.promised}
    excused |= unknown & {effect.gid for effect in effects}
    assert len(excused) <= 2 * INITIATORS < len(orders)
    # Resuming counts a saga's remaining calls as lost attempts, which its timeline does not show.
    outcomes = {gid: audit.Report(each.type, each.status, 0, {}, []) for gid, each in outcomes.items()}
    assert not list(audit.check({gid: orders[gid] for gid in orders.keys() - excused}, outcomes, effects))
    assert excused or not missing


@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "tls, authentication, ack policy"])
async def test_the_bank_survives_the_loss_of_all_disks(make_cluster, tmp_path, is_secure, monkeypatch):
    monkeypatch.setenv(TOKEN_VARIABLE, TOKEN)
    chance, cluster = random.Random(1), await started(make_cluster(SecureCoordinators))
    flags = ["--endpoints", ",".join(cluster.endpoints)]
    if is_secure:
        await quorumlog("ack", "set", "--replicas", "1", "--wait-point", "before_apply", *flags)
        await asyncio.to_thread(require_login, cluster.endpoints[0])
        cluster.login = {"user": "root", "password": ROOT_PASSWORD}
        flags = ["--endpoints", ",".join(cluster.tls_urls), "--user", ROOT, "--cacert", cluster.ca]
        flags += ["--cert", cluster.cert, "--key", cluster.key]
    with ExitStack() as stack:
        follower = stack.enter_context(closing(Follower(cluster, tmp_path, *flags, "--base-interval", "10s")))
        banks = [Bank(cluster, tmp_path, n, SQLITE, time.time() + 10, serves_grpc=False) for n in range(3)]
        for bank in banks:
            stack.callback(bank.kill)
        load = Load(cluster.urls, banks, 1, uses_grpc=False)
        async with Client(cluster.endpoints, timeout_s=HANG_S, **cluster.login) as client:
            async with asyncio.TaskGroup() as tasks:
                running = tasks.create_task(load.run())
                await wait_until(load.has_shown_every_model, "every model has succeeded", 120, poll_s=0.5)
                await strike(cluster, follower, client, chance)
                follower.close()  # a base that is still on its way would change what a time restores
                moments = await draw_moments(follower.directory, client, chance)
                follower.start()
                # Of a transaction that begins in the last moment, no backup knows. Older ones go on.
                banks[0].kill()
                await wait_until(cluster.unfinished, "transactions are unfinished")
                running.cancel()
            await follower.has(await put(client))
        cluster.kill(0, 1, 2)
        for index in range(3):
            cluster.wipe(index)

        file = tmp_path / "backup.snap"
        for moment, hashed in moments:
            await snapshot("save", file, "--force", "--from", follower.directory, *moment)
            assert await asyncio.to_thread(hash_of, file.read_bytes()) == hashed, moment

        await snapshot("save", file, "--force", "--from", follower.directory)
        for index in range(3):
            await restore(cluster, index, file, "--bump-revision", "1000000000")
        await started(cluster)
        await follower.says("starting a new archive")

        banks[0].start()
        await resume_and_audit(cluster, load, banks)

        async with Client(cluster.endpoints, timeout_s=HANG_S, **cluster.login) as client:
            await follower.has(1000000000)
            await follower.has(revision := await put(client))
            hashed = await client.hash_kv(client.endpoints[0], revision=revision)
        await snapshot("save", file, "--force", "--from", follower.directory, *moments[0][0])
        assert await asyncio.to_thread(hash_of, file.read_bytes()) == moments[0][1]
        await snapshot("save", file, "--force", "--from", follower.directory, "--revision", revision)
    assert await asyncio.to_thread(hash_of, file.read_bytes()) == (revision, hashed.hash)


async def test_a_member_that_is_cut_off_is_no_proof_of_life(make_cluster, tmp_path):
    cluster = await started(make_cluster(extra_args=links.FAULT_INJECTION))
    (tmp_path / "one").mkdir()
    with (
        closing(Follower(cluster, tmp_path, "--endpoints", ",".join(cluster.endpoints))) as of_all,
        closing(Follower(cluster, tmp_path / "one", "--endpoints", cluster.endpoints[0])) as of_one,
    ):
        await of_all.has(1)
        await of_one.has(1)
        await links.isolate(cluster, 0)
        await of_one.says("Nothing is archived")
        await snapshot("status", of_one.directory, "--fail-if-silent", "2s", status=5)
        async with Client(cluster.endpoints[1:], timeout_s=HANG_S) as client:
            await of_all.has(await put(client))
        assert surveyed(of_one.directory).plan.moment.revision == 1


async def test_a_full_disk_and_then_a_compacted_log(make_cluster, tmp_path):
    cluster = await started(make_cluster(size=1, extra_args=SHORT_LOG))
    with closing(Follower(cluster, tmp_path, "--endpoints", cluster.endpoints[0])) as follower:
        async with Client(cluster.endpoints, timeout_s=HANG_S) as client:

            async def fill_disk(values: int) -> int:
                """A limit on the size of files tears a record, as a full disk does."""
                follower.log.write_text("")
                resource.prlimit(follower.process.pid, resource.RLIMIT_FSIZE, (50_000, -1))
                for _ in range(values):
                    revision = await put(client, random.randbytes(1_000_000))
                await follower.says("cannot write to")
                resource.prlimit(follower.process.pid, resource.RLIMIT_FSIZE, (-1, -1))
                await follower.has(revision)
                return revision

            await follower.has(1)
            assert await fill_disk(1) == 2
            assert "gap" not in follower.log.read_text()
            last = await fill_disk(VALUES_BEYOND_LOG)
            await follower.says("the archive has a gap")
            hashed = await client.hash_kv(client.endpoints[0], revision=last)
        follower.process.terminate()
        assert await asyncio.to_thread(follower.process.wait, HANG_S) == 0
    assert not list(follower.directory.glob("*.open"))
    file = tmp_path / "backup.snap"
    _, err = await snapshot("save", file, "--from", follower.directory, "--revision", 5, status=1)
    assert "(revision 2) and" in err and f"(revision {last})" in err
    await snapshot("save", file, "--from", follower.directory)
    assert await asyncio.to_thread(hash_of, file.read_bytes()) == (last, hashed.hash)


async def test_a_server_without_the_service_is_named(make_cluster, tmp_path):
    """etcd refuses the methods as the releases before 0.12.0 do."""
    cluster = await started(make_cluster(kind="etcd", size=1))
    _, err = await snapshot("follow", tmp_path / "archive", "--endpoints", cluster.endpoints[0], status=1)
    assert "none of the endpoints is a quorumlog member" in err
