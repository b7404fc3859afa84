"""A relay sends again what a restore of the cluster has lost."""

import time
from contextlib import asynccontextmanager, closing

import pytest

from coordinator.storage import encoding
from coordinator.storage.queries import Query
from quorumlog import SyncWorkflowClient, outbox
from quorumlog._protocol.holds import WAS_RESENT
from quorumlog.outbox.relay import loop
from quorumlog.outbox.table import KEEP_S
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.coordinator.unpacked import records_of
from tests.support.coordinator.world import World
from tests.support.outbox_producer import Producer, until
from tests.support.servers import Mariadb, Postgres

SHOP = SyncWorkflowClient("shop", "http://127.0.0.1:1")
DAY_MS = 86_400_000


@asynccontextmanager
async def cluster(backup: dict | None = None, *, later_s: int = 0):
    """Yield a new cluster, or a restored one, whose clock is years behind that of the relay."""
    world = World(cluster=f"c{later_s}")
    if backup:
        world.disk.items, world.disk.revision = dict(backup), max(item.revision for item in backup.values())
    async with world, ApiServer(world.living.coordinator, SETTINGS) as api:
        world.living.wall_clock_ahead_ms = later_s * 1000
        world.url = str(api.make_url(""))
        await world.living.coordinator.resume("ada")
        yield world


def add(producer: Producer, gid: str, *notes: str, starts: bool = False) -> None:
    with closing(producer.connect()) as connection:
        if starts:
            SHOP.start_in_transaction(connection, "order", gid)
        for note in notes:
            SHOP.send_message_in_transaction(connection, gid, "note", note)
        connection.commit()


async def deliver(producer: Producer, world: World, **options) -> None:
    async with producer.relay(coordinator=world.url, **options):
        await until(producer.is_done)


async def resend(producer: Producer, world: World, caplog) -> None:
    caplog.clear()
    async with producer.relay(coordinator=world.url), producer.relay(coordinator=world.url):
        await until(lambda: "starts and messages. A workflow" in caplog.text and producer.is_done())


async def held(world: World) -> list[str]:
    page = await world.living.coordinator.find(Query(needs_attention=True))
    assert all(each.last_error.startswith(WAS_RESENT) for each in page.transactions)
    return sorted(each.gid for each in page.transactions)


def notes(world: World, gid: str) -> list[str]:
    chunks = (
        encoding.decode(value) for key, value in records_of(world.disk, gid).items() if "journal/" in key
    )
    return [entry["data"].strip('"') for chunk in chunks for entry in chunk if entry["kind"] == "message"]


@pytest.mark.slow
@pytest.mark.parametrize("server", [None, Postgres, Mariadb])
async def test_only_workflows_that_lack_something_are_held(producer, servers, server, caplog, monkeypatch):
    monkeypatch.setattr(loop, "PAGE_ROWS", 2)
    if server:
        servers(server).execute("DROP TABLE IF EXISTS quorumlog_outbox")
        producer = Producer(servers(server).connect)
    async with cluster() as world:
        add(producer, "complete", "A", starts=True)
        add(producer, "behind", "A", starts=True)
        await deliver(producer, world)
        backup = dict(world.disk.items)
        add(producer, "behind", "B")
        add(producer, "lost", "A", "B", starts=True)
        await deliver(producer, world)
    for later_s in 10, 20:  # the second restore has the same backup
        async with cluster(backup, later_s=later_s) as world:
            add(producer, "behind", *"C"[: later_s == 10])
            await resend(producer, world, caplog)
            assert await held(world) == ["behind", "lost"]
            assert (notes(world, "behind"), notes(world, "lost")) == (["A", "B", "C"], ["A", "B"])
            assert "predates the outbox rows" not in caplog.text


async def test_it_resends_once_and_nothing_from_long_before_the_backup(producer, caplog, monkeypatch) -> None:
    async with cluster() as world:
        add(producer, "old", starts=True)
        await deliver(producer, world)
        producer.execute(
            f"UPDATE quorumlog_outbox SET created_unix_ms = created_unix_ms - {DAY_MS},"  # noqa: S608
            f" due_unix_ms = due_unix_ms - {DAY_MS}"
        )
        backup = dict(world.disk.items)
        add(producer, "lost", starts=True)
        await deliver(producer, world)
    async with cluster(backup, later_s=10) as world:
        await resend(producer, world, caplog)
        assert "resending 1 starts" in caplog.text
        caplog.clear()
        add(producer, "lost", "A")
        await deliver(producer, world)
        assert "starts and messages. A workflow" not in caplog.text
        assert ["resent" in each.url for each in outbox.find(producer.connect)] == [False, True, False]


async def test_it_says_if_the_backup_is_older_than_its_rows(producer, caplog) -> None:
    async with cluster() as world:
        add(producer, "old", starts=True)
        await deliver(producer, world)
        backup = dict(world.disk.items)
    async with cluster(backup, later_s=int(KEEP_S) + 3600) as world:
        await resend(producer, world, caplog)
    assert "the backup predates the outbox rows: it has no transactions after" in caplog.text


async def test_a_relay_without_workflows_calls_no_coordinator(producer, endpoints, monkeypatch) -> None:
    asked = []
    monkeypatch.delenv("QUORUMLOG_COORDINATOR", raising=False)
    monkeypatch.setattr(loop.Resender, "_check", lambda *_: asked.append(time.time()))
    producer.add(f"{endpoints.url}/do", [1, 2], key="k")
    async with producer.relay():
        await until(producer.is_done)
    assert not asked
