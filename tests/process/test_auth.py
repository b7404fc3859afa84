"""Authentication on three members, managed with the original etcdctl as in docs/auth.md."""

from __future__ import annotations

import pytest

from tests.cluster.cluster import run, wait_until
from tests.etcd import ETCDCTL
from tests.process.conftest import MakeCluster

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

    cluster.start()
    await cluster.wait_healthy()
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
    await until(0, f"{ROOT} auth disable", "Disabled")
    assert await ctl(1, "put config/colour red") == "OK\n"
