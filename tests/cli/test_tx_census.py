"""`quorumlog tx workers` and `tx functions`, and the filters of workflows, with a real coordinator."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from coordinator.api.app import Settings
from quorumlog_cli import main as cli
from quorumlog_cli.commands.tx.options import TOKEN_VARIABLE
from tests.support.coordinator.queues import queue
from tests.support.coordinator.serving import ApiServer
from tests.support.coordinator.world import World

Tx = Callable[..., Awaitable[tuple[str, str]]]


@pytest.fixture
async def tx(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> AsyncIterator[Tx]:
    """Runs a command that succeeds, and returns its output and its complaints."""
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)
    async with World() as world, ApiServer(world.client, Settings(check_url=lambda url: None)) as server:
        renew = world.client.workflows.heartbeats.renew
        await renew("shop", "7-ab", 3_600_000, {"order": [5, 0], "refund": [0, 0]}, "web\x1b[31m")
        await renew("bank", "old", 3_600_000)
        await queue(world, "order", 2)
        await queue(world, "odrer", 1)

        async def tx(*arguments: str) -> tuple[str, str]:
            url = str(server.make_url("/"))
            assert await asyncio.to_thread(cli.main, ["tx", *arguments, "--coordinator", url]) == 0
            return capfd.readouterr()

        yield tx


async def test_workers(tx: Tx) -> None:
    assert (await tx("workers")).out.splitlines() == [
        "SERVICE  WORKER  HOST         RUNNING  FUNCTIONS",
        "bank     old     unknown      0        any",
        "shop     7-ab    web\\x1b[31m  0        order, refund",
    ]
    assert (await tx("workers", "--service", "shop", "--function", "odrer")).out == "No worker matches.\n"
    assert "there are more" in (await tx("workers", "--limit", "1")).err
    found = json.loads((await tx("workers", "--limit", "1", "-o", "json")).out)
    assert ([each["id"] for each in found["workers"]], found["more"]) == (["old"], True)


async def test_functions(tx: Tx) -> None:
    assert (await tx("functions")).out.splitlines() == [
        "SERVICE  FUNCTION  WORKERS  RUNNING  WAITING  QUEUED  HALTED  REMARK",
        "shop     odrer     0        0        0        1       0       NO WORKER DEFINES IT",
        "shop     order     1        0        0        2       0       at_once=5",
        "shop     refund    1        0        0        0       0",
    ]
    simple = await tx("functions", "--unserved", "-o", "simple")
    assert simple.out == "shop, odrer, 0, 0, 0, 1, 0, NO WORKER DEFINES IT\n"


async def test_a_bulk_action_takes_the_filters(tx: Tx) -> None:
    await tx("rollback", "--service", "shop", "--function", "odrer", "--state", "queued", "--yes")
    left = json.loads((await tx("list", "--state", "queued", "-o", "json")).out)["transactions"]
    assert sorted(each["gid"] for each in left) == ["order-0", "order-1"]


@pytest.mark.parametrize("option", ["--function", "--service", "--tag"])
def test_an_empty_name_does_not_select_everything(option: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        cli.main(["tx", "stop", "--state", "queued", option, "", "--yes", "--coordinator", "nobody:"])
    assert "is not a name" in capfd.readouterr().err
