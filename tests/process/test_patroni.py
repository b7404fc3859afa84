"""Patroni, unmodified, manages two PostgreSQL servers through the JSON gateway, as a user with a password."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from quorumlog_cli.cluster.child import start_child
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, run, started, wait_until
from tests.support.etcd import ETCDCTL
from tests.support.ports import free_port
from tests.support.servers import Postgres

PATRONI = Path(sys.executable).with_name("patroni")
ISOLATED = (shutil.which("unshare"), "--map-user=nobody", "--ipc", "--pid", "--mount-proc", "--kill-child")
"""PostgreSQL refuses to run as root. In these namespaces, it also dies with its Patroni, like a host."""
TTL_S = 20
"""The shortest lease that Patroni accepts."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (PATRONI.exists() and Postgres.program), reason="needs tests/install-servers"),
]


class Host:
    """One Patroni with its PostgreSQL."""

    def __init__(self, name: str, directory: Path, endpoints: list[str]) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        self._config = directory / f"{name}.yml"
        self._address, api = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        self._process: subprocess.Popen[bytes] | None = None
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"hosts": endpoints, "username": "patroni", "password": "two"},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL_S, "loop_wait": 1, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": self._address,
                "connect_address": self._address,
                "bin_dir": str(Path(Postgres.program).parent),
                "data_dir": str(directory / name),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "test"}, "replication": {"username": "replica"}},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "parameters": {
                    "unix_socket_directories": "",
                    "dynamic_shared_memory_type": "mmap",  # a killed server would leave files in /dev/shm
                    "fsync": "off",
                },
            },
        }
        self._config.write_text(json.dumps(settings))

    def start(self) -> None:
        self._process = start_child([*ISOLATED, str(PATRONI), str(self._config)], self.log)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def endpoint_in_use(self) -> str:
        return re.findall(r"Selected new etcd server http://(\S+)", self.log.read_text())[-1]

    async def patronictl(self, *words: str) -> str:
        status, out, err = await run(f"{PATRONI}ctl", "-c", str(self._config), *words)
        assert status == 0, out + err
        return out

    async def execute(self, statement: str, *values: int) -> None:
        """Repeat a statement while it fails, or finds no row."""

        async def row():
            url = f"postgresql://test@{self._address}/postgres"
            try:
                async with await psycopg.AsyncConnection.connect(url) as connection:
                    cursor = await connection.execute(statement, values)
                    return cursor.rowcount != 0
            except psycopg.Error:
                return False

        await wait_until(row, f"{self.name}: {statement}", poll_s=0.2)

    async def until_listed(self, **wanted: str) -> None:
        """Wait until the store has exactly these members, each with this role and state."""

        async def is_listed() -> bool:
            assert self._process.poll() is None, "Patroni has exited"
            members = json.loads(await self.patronictl("list", "--format=json"))
            return {each["Member"]: f"{each['Role']} {each['State']}" for each in members} == wanted

        await wait_until(is_listed, f"patronictl lists {wanted}", poll_s=0.5)


@pytest.fixture
async def store(make_cluster: MakeCluster) -> LocalCluster:
    """Its tokens expire so soon that Patroni must log in again when it turns to another member."""
    cluster = await started(make_cluster(extra_args=["--auth-token-ttl", "5"]))
    for line in (
        "user add root:one",
        "user grant-role root root",
        "role add patroni",
        "role grant-permission patroni --prefix readwrite /service/",
        "user add patroni:two",
        "user grant-role patroni patroni",
        "auth enable",
    ):
        await as_root(cluster, line)
    return cluster


@pytest.fixture
def hosts(store: LocalCluster, tmp_path: Path) -> Iterator[list[Host]]:
    made = [Host(name, tmp_path, store.endpoints) for name in ("a", "b")]
    yield made
    for host in made:
        host.kill()
        if host.log.exists():
            print(f"--- Patroni {host.name}\n{host.log.read_text()}")  # pytest shows it after a failure


async def as_root(store: LocalCluster, line: str):
    endpoints = ",".join(store.endpoints[index] for index in store.running())
    options = f"--endpoints={endpoints}", "--user=root:one", "--dial-timeout=30s", "--command-timeout=30s"
    status, out, err = await run(ETCDCTL, *options, "--write-out=json", *line.split())
    assert status == 0, err
    return json.loads(out) if out.startswith(("{", "[")) else out


async def replicate(order: int, primary: Host, replica: Host) -> None:
    await primary.execute("INSERT INTO orders VALUES (%s)", order)
    await replica.execute("SELECT FROM orders WHERE id = %s AND pg_is_in_recovery()", order)


async def kill_as_leader(store: LocalCluster, endpoint: str) -> None:
    """Make a member the leader, and kill it."""
    members = (await as_root(store, "member list"))["members"]
    (member,) = (each for each in members if each["clientURLs"] == [f"http://{endpoint}"])
    await as_root(store, f"move-leader {member['ID']:x}")
    store.kill(store.endpoints.index(endpoint))


async def outlast_lease(primary: Host) -> None:
    """Wait for more cycles of Patroni, which take a second each, than its lease lasts without a renewal."""

    def cycles() -> int:
        return primary.log.read_text().count("the leader with the lock")

    async def has_outlasted() -> bool:
        return cycles() > before + TTL_S + 5

    before = cycles()
    await wait_until(has_outlasted, f"{primary.name} stays the primary", poll_s=0.5)


async def test_switchover_loss_of_the_stores_leader_and_failover(
    store: LocalCluster, hosts: list[Host]
) -> None:
    a, b = hosts
    a.start()
    await a.until_listed(a="Leader running")
    b.start()
    await a.until_listed(a="Leader running", b="Replica streaming")
    await a.execute("CREATE TABLE orders (id int)")
    await replicate(1, primary=a, replica=b)

    await a.patronictl("switchover", "--candidate=b", "--force")
    await a.until_listed(a="Replica streaming", b="Leader running")
    await replicate(2, primary=b, replica=a)

    lock = (await as_root(store, "get /service/shop/leader"))["kvs"]
    await kill_as_leader(store, b.endpoint_in_use())
    await outlast_lease(b)
    assert (await as_root(store, "get /service/shop/leader"))["kvs"] == lock
    assert "demot" not in b.log.read_text().lower()
    await replicate(3, primary=b, replica=a)

    b.kill()
    await a.until_listed(a="Leader running")
    await a.execute("INSERT INTO orders VALUES (4)")
    await a.execute("SELECT FROM orders HAVING count(DISTINCT id) = 4")
