"""Clusters whose members always start with the command lines in deploy/, or that of installation.md.

python -m tests.deploy.scenarios lifecycle|recovery|compose|single DIRECTORY
"""

import argparse
import asyncio
import itertools
import json
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest
import yaml

from kvstore.client import Client, ClientError, PermissionDenied, PutResult
from quorumlog_cli.cluster.relay import Relay
from tests.deploy.containers import DEPLOY, Container, Engine, running_engine
from tests.deploy.kubernetes import NAMESPACE, Kubernetes, objects
from tests.soak.common import say
from tests.support import ROOT
from tests.support.cluster import netns
from tests.support.cluster.cluster import HANG_S, run, wait_until
from tests.support.etcd import ETCDCTL

ZONES = "abcab"
PATIENT = "--timeout=60"
WRITE_PAUSE_S = 0.05


def client_of(cluster: Kubernetes, ordinal: int, timeout_s: float = HANG_S) -> Client:
    """Return a client of one pod, with the certificate of the user `app`."""
    secret = cluster.engine.volume("quorumlog-user-app")
    files = {"cacert": f"{secret}/ca.crt", "cert": f"{secret}/tls.crt", "key": f"{secret}/tls.key"}
    return Client(f"https://{cluster.host(ordinal)}:2379", timeout_s=timeout_s, **files)


class Writes:
    """New keys, put by one client for each pod's name, whether or not the pod exists or is ready.

    So a second cluster would get writes too. Its id could be the same, but other pods would lack its keys.
    """

    def __init__(self, cluster: Kubernetes) -> None:
        self._cluster = cluster
        self._served: set[int] = set()
        self.acknowledged: dict[bytes, PutResult] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            writers = [group.create_task(self._write(ordinal)) for ordinal in range(len(ZONES))]
            yield
            for writer in writers:
                writer.cancel()

    async def _write(self, ordinal: int) -> None:
        async with client_of(self._cluster, ordinal, timeout_s=5) as client:
            for number in itertools.count():
                key = f"app/{ordinal}/{number}".encode()
                with suppress(ClientError):  # not acknowledged
                    self.acknowledged[key] = await client.put(key, key)
                    self._served.add(ordinal)
                await asyncio.sleep(WRITE_PAUSE_S)

    async def check(self, after: str) -> None:
        """Wait for a new write at each pod. Then each must have every acknowledged write, at its revision."""
        self._served.clear()

        async def all_serve() -> bool:
            return self._served >= self._cluster.pods.keys()

        await wait_until(all_serve, f"every pod acknowledges a write after {after}")
        puts = dict(self.acknowledged)
        assert len({put.header.cluster_id for put in puts.values()}) == 1
        assert all(put.ack and put.ack.met == "yes" for put in puts.values()), "the policy was not in force"
        expected = {(key, key, put.header.revision) for key, put in puts.items()}
        for ordinal in self._cluster.pods:
            async with client_of(self._cluster, ordinal) as client:
                found = {(kv.key, kv.value, kv.mod_revision) for kv in await client.get_prefix("app/")}
            assert expected <= found, f"after {after}, pod {ordinal} lacks {sorted(expected - found)[:5]}"
        say(f"after {after}: {len(self._cluster.pods)} members have all {len(puts)} acknowledged writes")


async def voters(cluster: Kubernetes) -> list[int]:
    """Wait until the members are exactly the pods, as voters with their zones. Return their ids."""
    expected = sorted((pod.name, False, (("zone", ZONES[each]),)) for each, pod in cluster.pods.items())
    async with client_of(cluster, 0) as client:

        async def ids() -> list[int] | None:
            members = sorted((await client.ack_status(client.endpoints[0])).members, key=lambda one: one.name)
            found = [(member.name, member.is_learner, member.labels) for member in members]
            return [member.member_id for member in members] if found == expected else None

        return await wait_until(ids, f"the members are {expected}", poll_s=0.2)


async def enable_authentication(pod: Container) -> None:
    """Use the pod's loopback address, as `kubectl port-forward` does."""
    flags = [f"--{each}={pod.environment[f'QUORUMLOG_{each.upper()}']}" for each in ("cacert", "cert", "key")]
    flags += ["--endpoints=https://127.0.0.1:2379", "--dial-timeout=60s", "--command-timeout=60s"]
    for arguments in (
        "user add root --no-password",
        "user grant-role root root",
        "user add app --no-password",
        "role add app",
        "role grant-permission app --prefix readwrite app/",
        "user grant-role app app",
    ):
        done = await pod.run(ETCDCTL, *flags, *arguments.split())
        assert done.returncode == 0, done.stderr
    await until_it_succeeds(pod, ETCDCTL, *flags, "auth", "enable")


async def until_it_succeeds(container: Container, *command: str) -> None:
    """Repeat a command that is refused until the members have heard from each other."""

    async def succeeds() -> bool:
        container.assert_running()
        done = await container.run(*command)
        sys.stderr.write(done.stderr)
        return done.returncode == 0

    await wait_until(succeeds, f"{command} succeeds in {container.name}", poll_s=1)


async def assert_waiting(cluster: Kubernetes, ordinal: int, logged: str) -> None:
    """The pod says why it waits. The kubelet would neither restart it, nor send it clients."""
    pod = cluster.pods[ordinal]

    async def waits() -> bool:
        return await cluster.probe(pod, "livenessProbe") and logged in pod.log.read_text()

    await wait_until(waits, f"{pod.name} is alive, and logs {logged!r}", poll_s=0.2)
    assert not await cluster.probe(pod, "readinessProbe")


async def assert_permissions_apply(cluster: Kubernetes) -> None:
    for ordinal in cluster.pods:
        async with client_of(cluster, ordinal) as client:
            with pytest.raises(PermissionDenied):
                await client.get("other")


async def lifecycle(engine: Engine) -> None:
    cluster = Kubernetes(engine, ZONES)
    cluster.start(0, 1)
    await assert_waiting(cluster, 0, "quorumlog-2")
    await cluster.scale(cluster.replicas)
    founders = await voters(cluster)
    await enable_authentication(cluster.pods[0])
    await cluster.pods[0].quorumlog(f"ack set --require zone:2 {PATIENT}")
    writes = Writes(cluster)
    async with writes.running():
        await writes.check("the first start")
        for ordinal in range(3):
            cluster.crash(ordinal)
            cluster.delete_claims(ordinal)
            await cluster.scale(3)
            await writes.check(f"the loss of volume {ordinal}")
        successors = await voters(cluster)
        assert not {*founders} & {*successors}, "a member without its votes has kept its id"

        cluster.apply_secrets()  # renews the certificates
        await cluster.scale(5)
        await voters(cluster)
        await writes.check("scaling up")
        for ordinal in (4, 3):
            await cluster.scale(ordinal)
            remove = ("quorumlog", "member", "remove", f"quorumlog-{ordinal}", PATIENT)
            await until_it_succeeds(cluster.pods[0], *remove)
            cluster.delete_claims(ordinal)
        await writes.check("scaling down")

        cluster.crash(0, 1, 2)
        await cluster.scale(3)
        assert await voters(cluster) == successors
        await writes.check("a restart on new addresses")

        cluster.start(3)
        await assert_waiting(cluster, 3, "member add")
        url = f"https://{cluster.host(3)}:2380"
        add = ("quorumlog", "member", "add", "quorumlog-3", "--peer-urls", url, PATIENT)
        await until_it_succeeds(cluster.pods[0], *add)
        await cluster.scale(4)
        await voters(cluster)
        await writes.check("the return of a removed name")
    await assert_permissions_apply(cluster)
    await cluster.scale(0)


ARCHIVE = "/var/lib/backups/archive"


def start_archiver(cluster: Kubernetes) -> Container:
    (deployment,) = objects("Deployment")
    archiver = cluster.container("archiver", deployment["spec"]["template"]["spec"])
    archiver.start()
    return archiver


async def archive_a_put(cluster: Kubernetes, archiver: Container, value: str) -> None:
    """Write a key, and wait until newest.snap from the archive has it."""
    put = json.loads(await cluster.pods[0].quorumlog(f"put app/key {value} -o json {PATIENT}"))
    save = f"quorumlog snapshot save /var/lib/backups/newest.snap --force --from {ARCHIVE} -o json"

    async def has_it() -> bool:
        archiver.assert_running()
        done = await archiver.run(*save.split())
        return done.returncode == 0 and json.loads(done.stdout)["revision"] >= put["header"]["revision"]

    await wait_until(has_it, f"the archive has {value}", poll_s=1)


async def recover(cluster: Kubernetes, command: str, expected: bytes) -> None:
    """Run a command in the recovery pod. The two empty members must then join the recovered one."""
    (pod,) = objects("Pod")
    await cluster.container("recovery", pod["spec"]).quorumlog(command)
    await cluster.scale(3)
    for ordinal in cluster.pods:
        async with client_of(cluster, ordinal) as client:
            assert (await client.get("app/key")).value == expected
            assert len((await client.member_list()).members) == 3
    await assert_permissions_apply(cluster)
    await cluster.pods[0].quorumlog(
        f"tx resume --yes --coordinator https://quorumlog.{NAMESPACE}.svc:36789 {PATIENT}"
    )
    say(f"recovered by {command}")


async def recovery(engine: Engine) -> None:
    cluster = Kubernetes(engine)
    await cluster.scale(3)
    cluster.config_maps["quorumlog-founded"] = {"state": "existing"}
    await enable_authentication(cluster.pods[0])
    await cluster.pods[0].quorumlog(f"tx list {PATIENT}")
    archiver = start_archiver(cluster)
    await archive_a_put(cluster, archiver, "first")

    cluster.crash(1, 2)
    cluster.delete_claims(1, 2)
    cluster.start(1, 2)
    for ordinal in (1, 2):
        await assert_waiting(cluster, ordinal, "needs a majority to admit members")
    await cluster.scale(0)
    cluster.delete_claims(1, 2)
    await recover(cluster, "force-new-cluster --data-dir /var/lib/quorumlog/data --yes", b"first")
    await archive_a_put(cluster, archiver, "second")

    await cluster.scale(0)
    cluster.delete_claims(0, 1, 2)
    cluster.start(0, 1, 2)
    for ordinal in range(3):
        await assert_waiting(cluster, ordinal, "The cluster needs a restore")
    await cluster.scale(0)
    cluster.config_maps.clear()
    await cluster.scale(3)  # an empty cluster

    async def is_refused() -> bool:
        return "is the archive of another cluster" in archiver.log.read_text()

    await wait_until(is_refused, "the archiver refuses the empty cluster", poll_s=0.2)
    await cluster.scale(0)
    cluster.delete_claims(0, 1, 2)
    await archiver.quorumlog(f"snapshot save /var/lib/backups/newest.snap --force --from {ARCHIVE}")
    shutil.copy(engine.volume("quorumlog-archive") / "newest.snap", engine.volume("backups-recovery"))
    await recover(cluster, "snapshot restore /var/lib/backups/newest.snap", b"second")
    await archive_a_put(cluster, archiver, "third")
    status = json.loads(await archiver.quorumlog(f"snapshot status {ARCHIVE} -o json"))
    assert len(status["older_archives"]) == 2
    await archiver.stop()
    await cluster.scale(0)


def image(*arguments: str) -> tuple[list[str], dict[str, str]]:
    """Return the command line and the variables of a container of our image. `arguments` replace its CMD."""
    dockerfile = (DEPLOY / "Dockerfile").read_text()
    entrypoint, default = map(json.loads, re.findall(r"\n(?:ENTRYPOINT|CMD) (.*)", dockerfile))
    return [*entrypoint, *(arguments or default)], dict(re.findall(r"(QUORUMLOG_\w+)=(\S+)", dockerfile))


async def compose(engine: Engine) -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    containers: dict[str, Container] = {}
    dot_env: dict[str, str] = {}

    def interpolated(text: str) -> str:
        return re.sub(r"\$\{(\w+):-(.*)}", lambda found: dot_env.get(found[1], found[2]), text)

    async def up(*names: str) -> None:
        for name in names:
            command, variables = image(*services[name].get("command", ()))
            variables |= {key: interpolated(value) for key, value in services[name]["environment"].items()}
            volumes = (interpolated(each).split(":") for each in services[name]["volumes"])
            mounts = {target: engine.volume(source) for source, target in volumes}
            containers[name] = Container(engine, name, command, variables, mounts)
            containers[name].start()
        engine.publish([(container.address, name) for name, container in containers.items()])
        for name in names:
            await until_it_succeeds(containers[name], *services[name]["healthcheck"]["test"][1:])

    await up(*services)
    await containers["n1"].quorumlog(f"put greeting hello {PATIENT}")
    containers["n1"].kill()
    shutil.rmtree(engine.volume("n1"))
    await up("n1")
    assert "hello" in await containers["n1"].quorumlog(f"get greeting {PATIENT}")

    dot_env.update(QUORUMLOG_USER="root", QUORUMLOG_PASSWORD="secret")
    await containers["archiver"].stop()
    await up("archiver")
    await containers["n1"].quorumlog(f"user add root:secret {PATIENT}")
    await until_it_succeeds(containers["n1"], "quorumlog", "auth", "enable", PATIENT)
    put = json.loads(
        await containers["n1"].quorumlog(f"put later value --user root:secret -o json {PATIENT}")
    )
    save = f"snapshot save /var/lib/quorumlog/later.snap --revision {put['header']['revision']} --from"
    await until_it_succeeds(containers["archiver"], "quorumlog", *save.split(), "/var/lib/quorumlog/archive")
    for name, container in containers.items():
        await until_it_succeeds(container, *services[name]["healthcheck"]["test"][1:])

    for name in ("n2", "n3"):
        await containers.pop(name).stop()
    assert (await containers["n1"].run(*services["n1"]["healthcheck"]["test"][1:])).returncode != 0
    await asyncio.gather(*(container.stop() for container in containers.values()))


def documented_run() -> argparse.Namespace:
    """Return the arguments of the `docker run` in installation.md."""
    text = (ROOT / "docs/reference/installation.md").read_text().replace("\\\n", "")
    (line,) = re.findall(r"\ndocker run (.*)", text)
    parser = argparse.ArgumentParser()
    parser.add_argument("-d", action="store_true")
    for flag in ("--name", "--add-host", "-v", "-p"):
        parser.add_argument(flag, action="append")
    parser.add_argument("image", choices=["quorumlog"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser.parse_args(shlex.split(line))


async def single(engine: Engine) -> None:
    """The test is the host. Relays publish the ports, and its commands use their default addresses."""
    line = documented_run()
    engine.publish([])  # only localhost
    mounts = {target: engine.volume(source) for source, target in (each.split(":") for each in line.v)}

    async def on_host(arguments: str) -> str:
        status, output, errors = await run(sys.executable, "-m", "quorumlog", *arguments.split(), PATIENT)
        assert status == 0, errors
        return output

    @asynccontextmanager
    async def running() -> AsyncIterator[None]:
        container = Container(engine, "single", *image(*line.arguments), mounts)
        container.start()
        await until_it_succeeds(container, "quorumlog", "get", "any-key")
        async with AsyncExitStack() as relays:
            for host, outer, inner in (each.split(":") for each in line.p):
                assert host == "127.0.0.1"
                relay = Relay(int(inner), target_host=container.address)
                relay.port = int(outer)
                await relays.enter_async_context(relay)
            yield
        await container.stop()

    async with running():
        await on_host("put greeting hello")
        assert "No transaction" in await on_host("tx list")
        assert "http://127.0.0.1:2379" in await on_host("member list")
    async with running():  # another container, with the same volume
        assert "hello" in await on_host("get greeting")


if __name__ == "__main__":
    netns.enter()
    scenario = {"lifecycle": lifecycle, "recovery": recovery, "compose": compose, "single": single}[
        sys.argv[1]
    ]
    with running_engine(Path(sys.argv[2]).absolute()) as running:
        asyncio.run(scenario(running))
