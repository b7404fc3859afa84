"""Authentication on three members, managed with the original etcdctl."""

import json
import re
from functools import partial
from pathlib import Path

import pytest

from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import run, started, wait_until
from tests.support.etcd import ETCDCTL

pytestmark = [pytest.mark.slow, pytest.mark.ours]

ROOT, APP = "--user=root:one", "--user=app:two"


async def test_permissions_hold_on_every_member_and_after_restarts(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()

    async def ctl(member: int, line: str) -> str:
        _, out, err = await run(ETCDCTL, f"--endpoints={cluster.members[member].endpoint}", *line.split())
        return out + err

    async def until(member: int, line: str, wanted: str) -> None:
        async def is_said() -> bool:
            return wanted in await ctl(member, line)

        await wait_until(is_said, f"{line} says {wanted}")

    await started(cluster)
    for turn, line in enumerate(
        (
            "user add root:one",
            "user grant-role root root",
            "role add config-reader",
            "role grant-permission config-reader --prefix read config/",
            "user add app:two",
            "user grant-role app config-reader",
            "auth enable",
            f"{ROOT} put config/colour blue",
        )
    ):
        assert "Error" not in await ctl(turn % 3, line), line
    for member in range(3):
        assert await ctl(member, f"{APP} get config/colour") == "config/colour\nblue\n"
        assert "permission denied" in await ctl(member, f"{APP} put config/colour red")
        assert "user name is empty" in await ctl(member, "get config/colour")
        assert "authentication failed" in await ctl(member, "--user=app:one get config/colour")

    cluster.kill(2)
    await until(0, f"{ROOT} role grant-permission config-reader --prefix write config/", "updated")
    cluster.kill(0, 1)
    cluster.start()
    await until(2, f"{APP} put config/colour green", "OK")
    assert "permission denied" in await ctl(2, f"{APP} get config/colour")
    assert "user name is empty" in await ctl(2, "put config/colour red")

    cluster.kill(0, 1)
    assert "green" in await ctl(2, f"{ROOT} --dial-timeout=30s get config/colour --consistency=s")
    cluster.start(0, 1)
    # Until it knows a leader, a member authenticates callers by its own state.
    await until(1, f"{ROOT} get config/colour", "green")
    await until(0, f"{ROOT} auth disable", "Disabled")
    assert await ctl(1, "put config/colour red") == "OK\n"


async def test_watches_and_locks_outlast_daily_operations(
    make_cluster: MakeCluster, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    cluster = await started(make_cluster(extra_args=["--auth-token-ttl", "2"]))
    etcdctl = (ETCDCTL, f"--endpoints={','.join(cluster.endpoints)}", "--dial-timeout=60s")
    watched, locked = tmp_path / "watch.log", tmp_path / "lock.log"

    async def ctl(line: str, stdin: bytes = b"") -> str:
        status, out, err = await run(*etcdctl, ROOT, *line.split(), stdin=stdin)
        return err if status else out

    async def is_watched(value: str) -> bool:
        await ctl(f"put app/config {value}")
        assert watcher.poll() is None, watched.read_text()
        return value in watched.read_text()

    async def serves(member: int) -> bool:
        endpoint = f"--endpoints={cluster.members[member].endpoint}"
        return (await run(ETCDCTL, endpoint, ROOT, "get", "app/config"))[0] == 0

    async def has_lock() -> bool:
        return "app/job/" in locked.read_text()

    async def wait_for_renewal() -> None:
        left_s = [0]

        async def is_renewed() -> bool:
            lease_id = re.findall("app/job/([0-9a-f]+)", locked.read_text())[0]
            left_s.append(json.loads(await ctl(f"lease timetolive {lease_id} -w json"))["ttl"])
            assert left_s[-1] > 0, "the lock is lost"
            return len(left_s) > 2 and left_s[-1] > left_s[-2]

        await wait_until(is_renewed, "the lease of the lock is renewed", poll_s=0.5)

    for line in (
        "user add root:one",
        "user grant-role root root",
        "role add app",
        "role grant-permission app --prefix readwrite app/",
        "user add app:two",
        "user grant-role app app",
    ):
        assert "Error" not in await ctl(line), line
    watcher = cluster.spawn([*etcdctl, APP, "watch", "app/config"], watched)
    holder = cluster.spawn([*etcdctl, APP, "lock", "--ttl=15", "app/job"], locked)
    request.addfinalizer(lambda: [(client.kill(), client.wait()) for client in (watcher, holder)])
    await wait_until(lambda: is_watched("begun"), "the watch begins")
    await wait_until(has_lock, "the lock is taken")

    assert "Enabled" in await ctl("auth enable")
    await wait_until(lambda: is_watched("enabled"), "the watch resumes with a login")
    for member in range(3):
        await cluster.stop(member)
        cluster.start(member)
        await wait_until(partial(serves, member), "the member serves again")
    await wait_until(lambda: is_watched("restarted"), "the watch resumes after a rolling restart")
    await wait_for_renewal()

    assert "updated" in await ctl("user passwd app --interactive=false", b"three\n")
    await wait_for_renewal()

    async def has_ended() -> bool:
        return watcher.poll() is not None

    await wait_until(has_ended, "the watch of the old password ends")
