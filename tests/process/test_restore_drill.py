"""A drill: a shop loses all members' disks, deploys a new version, and restores the cluster.

Afterwards each order must be what its customer was told, need attention, or be named by `tx forgotten`. Half
of the orders are started directly, so no outbox sends them again. An operator starts the forgotten ones again
and runs the commands that `tx show` names, and all orders must end with each effect once.
"""

import asyncio
import json
import random
import re
import shlex
from collections import defaultdict
from contextlib import AsyncExitStack, closing
from functools import partial

import pytest

from kvstore.client import Client
from quorumlog import Refused, RolledBack, Run, WorkflowClient, Workflows, create_table, outbox
from quorumlog._protocol import holds
from tests.process.backups import QUORUMLOG, Follower, restore, snapshot
from tests.support.cluster.cluster import run, started, wait_until
from tests.support.cluster.coordinators import Coordinators
from tests.support.servers import Postgres

pytestmark = [pytest.mark.ours, pytest.mark.slow]

SEEDS = 20
PAID = ["reserve", "charge"]
EFFECTS = {
    "paid": PAID,
    "shipped": [*PAID, "ship"],
    "cancelled": [*PAID, "undo charge", "undo reserve"],
    "declined": ["reserve", "undo reserve"],
}
STATUSES = {"paid": "submitted", "shipped": "succeed", "cancelled": "failed", "declined": "failed"}


def book(cursor, order: str, what: str) -> None:
    if what == "charge" and order.endswith("declined"):
        raise Refused("the card is declined")
    cursor.execute("INSERT INTO book (order_id, what) VALUES (%s, %s)", (order, what))


def undo(cursor, order: str, what: str) -> None:
    book(cursor, order, f"undo {what}")


class Shop(AsyncExitStack):
    """A worker and a relay, and what their customers were told."""

    def __init__(self, server: Postgres, urls: list[str], chance: random.Random) -> None:
        super().__init__()
        self._server, self._urls, self._chance = server, urls, chance
        self.told: dict[str, str] = {}
        self.direct: set[str] = set()
        for table in "book", "dtm_barrier", "quorumlog_outbox":
            server.execute(f"DROP TABLE IF EXISTS {table}")
        server.execute("CREATE TABLE book (number SERIAL, order_id TEXT, what TEXT)")
        create_table(server.connect)
        outbox.create_table(server.connect)

    async def deploy(self, *, prints_labels: bool) -> None:
        flows, connect = Workflows("shop", self._urls), self._server.connect

        @flows.workflow
        async def checkout(run: Run) -> None:
            for what in PAID:
                await run.transaction(connect, book, run.id, what, undo=undo)
            await run.receive("packed")
            if prints_labels and await run.patched("label"):
                await run.transaction(connect, book, run.id, "label")
            await run.point_of_no_return()
            await run.transaction(connect, book, run.id, "ship")

        await self.enter_async_context(flows)
        await self.enter_async_context(outbox.Relay(connect, coordinator=",".join(self._urls), poll_s=0.1))
        self._client = await self.enter_async_context(WorkflowClient("shop", self._urls))

    def effects(self) -> dict[str, list[str]]:
        found = defaultdict(list)
        with closing(self._server.connect()) as connection:
            for order, what in connection.execute("SELECT order_id, what FROM book ORDER BY number"):
                found[order] += [what] * (what != "label" or "label" in found[order])
        return found

    def is_delivered(self) -> bool:
        return not outbox.status(self._server.connect).waiting

    async def trade(self, count: int) -> set[str]:
        """Take, pack and cancel orders at random. Return those that have moved."""
        moved = set()
        for _ in range(count):
            paid = [order for order, state in self.told.items() if state == "paid"]
            if len(paid) < 3 or self._chance.random() < 0.5:
                state = self._chance.choice(["paid"] * 5 + ["declined"])
                order = f"order-{len(self.told)}" + "-declined" * (state == "declined")
            else:
                order, state = self._chance.choice(paid), self._chance.choice(["shipped", "cancelled"])
            await self.move(order, state)
            moved.add(order)
        return moved

    async def start(self, order: str) -> None:
        self.direct.add(order)
        await self._client.start("checkout", order)

    async def move(self, order: str, state: str) -> None:
        with closing(self._server.connect()) as connection:
            if state == "cancelled":
                await self._client.cancel(order)
            elif state == "shipped":
                self._client.send_message_in_transaction(connection, order, "packed")
            elif self._chance.random() < 0.5:
                await self.start(order)
            else:
                self._client.start_in_transaction(connection, "checkout", order)
            connection.commit()
        await wait_until(
            lambda: asyncio.to_thread(
                lambda: self.effects()[order] == EFFECTS[state] and self.is_delivered()
            ),
            f"{order} is {state}",
            poll_s=0.05,
        )
        if state == "shipped":
            await self._client.result(order)
        elif state != "paid":
            with pytest.raises(RolledBack):
                await self._client.result(order)
        self.told[order] = state


async def restore_cluster(cluster: Coordinators, file) -> None:
    advice = await restore(cluster, 0, file, status=2)
    [flag] = set(re.findall(r"--bump-revision \d+", advice))
    for index in range(3):
        await restore(cluster, index, file, *flag.split())
    await started(cluster)


async def run_tx(cluster: Coordinators, *words: str) -> str:
    status, out, err = await run(QUORUMLOG, "tx", *words, "--coordinator", ",".join(cluster.urls))
    assert status == 0, err
    return out


async def forgotten(cluster: Coordinators) -> set[str]:
    rows = [*map(json.loads, (await run_tx(cluster, "forgotten", "shop:connect", "-o", "json")).splitlines())]
    assert all((row["verdict"], row["type"]) == ("lost", "workflow") for row in rows)
    return {row["gid"] for row in rows}


async def start_forgotten(cluster: Coordinators, shop: Shop, lost: set[str]) -> None:
    """Start the orders again that no outbox has."""

    async def are_named() -> bool:
        return await forgotten(cluster) == lost

    await wait_until(are_named, "only the lost direct starts are forgotten", poll_s=0.5)
    for order in sorted(lost):
        await shop.start(order)
    assert not await forgotten(cluster)


def decision(state: str, reason: str) -> str:
    """Return the command that an operator chooses, who knows from the shop's tables what the order is."""
    if reason.startswith(holds.OTHER_STEP):
        return "stop" if state == "shipped" else "accept"
    return (
        "rollback" if reason.startswith(holds.CONTRADICTED) else "stop" if state == "cancelled" else "release"
    )


@pytest.mark.parametrize("source", ["archive", "backup"])
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_each_order_is_right_or_named(
    make_cluster, servers, tmp_path, monkeypatch, seed: int, source: str
) -> None:
    (tmp_path / "shop.py").write_text(
        f"import psycopg\nconnect = lambda: psycopg.connect({servers(Postgres).url!r})"
    )
    monkeypatch.chdir(tmp_path)
    chance, cluster = random.Random(seed), await started(make_cluster(Coordinators))
    shop, file = Shop(servers(Postgres), cluster.urls, chance), tmp_path / "backup.snap"
    endpoints = ("--endpoints", ",".join(cluster.endpoints))

    tx = partial(run_tx, cluster)
    async with shop, Client(cluster.endpoints) as client:
        with closing(Follower(cluster, tmp_path, *endpoints)) as follower:
            await shop.deploy(prints_labels=False)
            await shop.trade(chance.randint(4, 10))
            await snapshot("save", file, *endpoints)
            saved = set(shop.told)
            after_backup = await shop.trade(chance.randint(4, 10))
            await follower.has((await client.put("last", "")).header.revision)
        saved = set(shop.told) if source == "archive" else saved
        after_archive = await shop.trade(chance.randint(0, 4))
    cluster.kill(0, 1, 2)
    for index in range(3):
        cluster.wipe(index)
    if source == "archive":
        await snapshot("save", file, "--force", "--from", follower.directory)
    moved = after_archive if source == "archive" else after_backup | after_archive
    await restore_cluster(cluster, file)

    async def settled() -> dict[str, dict] | None:
        """Return the orders that need attention, once all others are right."""
        found = {each["gid"]: each for each in json.loads(await tx("list", "-o", "json"))["transactions"]}
        named = {order: each for order, each in found.items() if each.get("attention")}
        effects = await asyncio.to_thread(shop.effects)
        assert effects == {order: EFFECTS[state] for order, state in shop.told.items()}
        is_right = all(
            order in named or order in stopped or found.get(order, {}).get("status") == STATUSES[state]
            for order, state in shop.told.items()
        )
        return {"named": named} if is_right and shop.is_delivered() else None

    stopped: set[str] = set()
    assert await forgotten(cluster) == shop.told.keys() - saved
    async with shop:
        await tx("resume", "--yes")
        await shop.deploy(prints_labels=chance.random() < 0.75)
        await start_forgotten(cluster, shop, shop.direct - saved)
        named = (await wait_until(settled, "each order is right, or needs attention", poll_s=0.5))["named"]
        assert named.keys() <= moved
        while named:
            for order in named:
                shown = json.loads(await tx("show", order, "-o", "json"))
                if shown["runs_in"] and shown["runs_in"]["waits_for"] != "operator":
                    continue  # its worker has yet to ask its barriers
                chosen = decision(shop.told[order], shown["attention"])
                [command] = re.findall(rf"`quorumlog tx ({chosen} [^`]*)`", shown["attention"])
                await tx(*shlex.split(command), "--yes")
                stopped |= {order} if chosen == "stop" else set()
            named = (await wait_until(settled, "the decisions are carried out", poll_s=0.5))["named"]
        for order in [order for order, state in shop.told.items() if state == "paid"]:
            await shop.move(order, "shipped")
        await shop.trade(2)
        assert (await settled()) == {"named": {}}
