"""`tx list` and `tx purge` with a real coordinator, whose searches take many requests."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace

import aiohttp
import pytest

from coordinator.storage import queries
from coordinator.transaction import Status
from quorumlog_cli import main as cli
from quorumlog_cli.commands.tx import purge
from quorumlog_cli.commands.tx.options import TOKEN_VARIABLE
from quorumlog_cli.console.exits import Exit
from tests.cli.helpers import Outcome, assert_one_line, ok
from tests.support.coordinator.idle import CREATED_UNIX_MS, idle_coordinator, store
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.coordinator.world import saga

SHOP = ["g21", "g14", "g7", "g0"]


@pytest.fixture
async def url(monkeypatch) -> AsyncIterator[str]:
    monkeypatch.setattr(queries, "SKIPPED_MAX", 3)
    async with idle_coordinator() as coordinator, ApiServer(coordinator, SETTINGS) as server:
        for number in range(28):
            unix_ms, service = CREATED_UNIX_MS - 1000 + number, "billing" if number % 7 else "shop"
            times = {"created_unix_ms": unix_ms, "finished_unix_ms": unix_ms}
            await store(
                coordinator, replace(saga(f"g{number}"), status=Status.SUCCEED, service=service, **times)
            )
        yield str(server.make_url("/"))


@pytest.fixture
def run(url: str, monkeypatch, capfdbinary):
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)

    async def run(*arguments: str) -> Outcome:
        status = await asyncio.to_thread(cli.main, ["tx", *arguments, "--coordinator", url])
        out, err = capfdbinary.readouterr()
        return Outcome(status, out, err.decode())

    return run


async def listed(run, *options: str) -> list[str]:
    return [each["gid"] for each in json.loads(ok(await run("list", "-o", "json", *options)))["transactions"]]


@pytest.mark.slow
async def test_a_list_is_full_although_its_pages_are_short(run) -> None:
    assert await listed(run, "--service", "shop") == SHOP
    page = json.loads(ok(await run("list", "--service", "shop", "--limit", "3", "-o", "json")))
    assert [each["gid"] for each in page["transactions"]] == SHOP[:3]
    assert await listed(run, "--service", "shop", "--cursor", page["next_cursor"]) == SHOP[3:]
    assert len(ok(await run("export", "--service", "shop")).splitlines()) == len(SHOP)


@pytest.mark.parametrize(("headers", "expected"), [({}, SHOP), ({"Prefer": "wait=5, short-pages"}, [])])
async def test_only_a_caller_that_asks_for_it_gets_a_short_page(url: str, headers, expected) -> None:
    async with aiohttp.request("GET", f"{url}v1/transactions?service=shop", headers=headers) as response:
        page = await response.json()
    assert [each["gid"] for each in page["transactions"]] == expected
    assert bool(page["next_cursor"]) == ("is_short" in page) == (not expected)


@pytest.mark.slow
async def test_a_purge_needs_a_selection_and_a_confirmation(run, monkeypatch) -> None:
    preview = "would purge 4 finished transactions: g21, g14, g7, ...\n"
    assert_one_line(await run("purge", "--yes"), Exit.USAGE, "select them")
    assert_one_line(await run("purge", "g0", "--service", "shop"), Exit.USAGE, "not both")
    assert ok(await run("purge", "--service", "shop", "--dry-run", "--yes")) == preview
    unasked = await run("purge", "--service", "shop")
    assert (unasked.status, unasked.text) == (Exit.USAGE, preview)
    monkeypatch.setattr(purge, "can_prompt", lambda: True)
    monkeypatch.setattr(purge, "confirm", lambda _: False)
    assert (await run("purge", "--service", "shop")).status == Exit.INTERRUPTED
    assert len(await listed(run)) == 28

    monkeypatch.setattr(purge, "confirm", lambda _: True)
    done = json.loads(ok(await run("purge", "--service", "shop", "-o", "json")))
    assert done == {"purged": 4, "kept": 0, "dry_run": False}
    assert len(await listed(run)) == 24
    assert await listed(run, "g7") == ["g7"]


async def test_a_purge_says_that_a_named_transaction_was_not_removed(run) -> None:
    outcome = await run("purge", "g1", "nobody", "--yes")
    assert (outcome.status, outcome.text) == (Exit.REFUSED, "purged 1 finished transaction: g1\n")
    assert "1 of the ids" in outcome.stderr
