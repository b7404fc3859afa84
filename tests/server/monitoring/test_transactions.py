"""The metrics of distributed transactions, and the alerts that read them."""

import asyncio
import re
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coordinator.storage import keys
from coordinator.storage.kv import Write
from coordinator.transaction import Result
from quorumlog_server.monitoring.metrics import as_text
from quorumlog_server.monitoring.transactions import PARTICIPANTS_MAX, transaction_metrics
from tests.support.coordinator.queues import queue
from tests.support.coordinator.world import World, message, saga, saga_at, tcc, virtually

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/reference/observability.md").read_text()
ALERTS = (ROOT / "deploy" / "alerts.yaml").read_text().partition("- name: distributed transactions")[2]
PREFIX = "quorumlog_transactions_"


async def samples(node) -> dict[tuple[str, ...], float]:
    """Return the metrics as a monitor reads them: by name and the values of the labels."""
    text = as_text([*transaction_metrics(await node.coordinator.statistics(), node.deps.unix_ms())])
    return {
        (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
        for metric in text_string_to_metric_families(text)
        for sample in metric.samples
    }


@virtually
async def test_the_functions_in_most_trouble_have_series_of_their_own(monkeypatch) -> None:
    monkeypatch.setattr("quorumlog_server.monitoring.transactions.FUNCTIONS_MAX", 2)
    async with World() as world:
        served = {"idle": 0, "busy": 3, "quiet": 2, "rare": 1}
        await world.client.workflows.heartbeats.renew("shop", "w", 60_000, dict.fromkeys(served, (0, 0)))
        for function, number in (served | {"unserved": 1}).items():
            await queue(world, function, number)
        seen = {
            (name.removeprefix("quorumlog_workflows_"), *labels): value
            for (name, *labels), value in (await samples(world.nodes[0])).items()
            if name.startswith("quorumlog_workflows_") and (value or not name.endswith("unfinished"))
        }
    assert seen == {
        ("workers", "shop"): 1,
        ("unserved_functions",): 1,
        ("function_workers", "unserved", "shop"): 0,
        ("function_workers", "busy", "shop"): 1,
        ("unfinished", "unserved", "shop", "queued"): 1,
        ("unfinished", "busy", "shop", "queued"): 3,
        ("unfinished", "", "", "queued"): 3,
    }


@virtually
async def test_what_began_ended_and_was_called() -> None:
    async with World(3) as world:
        world.participants.answers["02/action"] = [Result.REFUSED]
        await world.client.submit(saga("refused"))
        await world.finished("refused")
        world.participants.answers.clear()
        for transaction in (saga("done"), message("sent")):
            await world.client.submit(transaction)
            await world.finished(transaction.gid)
        await world.client.prepare(tcc("undecided"))
        await asyncio.sleep(20)
        seen = [await samples(node) for node in world.nodes]
        for each in seen:
            assert each[PREFIX + "unfinished", "prepared"] == 1
            assert 20 <= each[PREFIX + "oldest_seconds",] < 21
            assert each[PREFIX + "halted",] == each[PREFIX + "paused",] == 0
        (asked,) = (
            each for each in seen if each[PREFIX + "begun_total", "saga"]
        )  # all others have done nothing
        assert [asked[PREFIX + "begun_total", model] for model in ("saga", "tcc", "msg")] == [2, 1, 1]
        ended = {key[1:]: value for key, value in asked.items() if key[0] == PREFIX + "ended_total" and value}
        assert ended == {("failed", "saga"): 1, ("succeed", "saga"): 1, ("succeed", "msg"): 1}
        assert asked[PREFIX + "seconds_bucket", "0.01", "succeed"] == 0
        assert asked[PREFIX + "seconds_bucket", "0.1", "succeed"] == 2
        assert 0.01 < asked[PREFIX + "seconds_sum", "failed"] < 0.1
        assert asked[PREFIX + "calls_total", "done"] == len(world.participants.calls) - 1
        assert asked[PREFIX + "calls_total", "refused"] == 1


@pytest.mark.slow
@virtually
async def test_many_failing_participants_make_few_series() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.BAD_ANSWER]
        for host in range(PARTICIPANTS_MAX + 10):
            for number in range(8):
                await world.client.submit(saga_at(f"g{host}-{number}", f"host{host}"))
        await asyncio.sleep(60)
        seen = await samples(world.nodes[0])
        assert seen["quorumlog_participants_failing",] == PARTICIPANTS_MAX + 10
        listed = [key for key in seen if key[0] == "quorumlog_participants_failing_seconds"]
        assert len(listed) == PARTICIPANTS_MAX


@pytest.mark.slow
@virtually
async def test_transactions_that_nobody_executes_are_halted() -> None:
    async with World() as world:
        await world.client.submit(saga())
        await world.finished("g")
        await asyncio.sleep(3600)  # without work, nobody needs an executor
        assert (await samples(world.nodes[0]))[PREFIX + "halted",] == 0
        await world.client.submit(message("later", delay_s=9999))
        await asyncio.sleep(30)
        assert (await samples(world.nodes[0]))[PREFIX + "halted",] == 0
        world.nodes[0].is_cut_off = True
        await asyncio.sleep(30)
        assert (await samples(world.nodes[0]))[PREFIX + "halted",] == 1


@virtually
async def test_every_alert_reads_metrics_that_exist() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.BAD_ANSWER]
        for number in range(10):
            await world.client.submit(saga_at(f"g{number}", "broken"))
        world.disk.write(Write(puts={keys.PREFIX + "stray": b""}))
        await queue(world, "order", 1)
        await asyncio.sleep(60)
        text = as_text([*transaction_metrics(await world.client.statistics(), world.nodes[0].deps.unix_ms())])
    labels = {
        sample.name: set(sample.labels)
        for metric in text_string_to_metric_families(text)
        for sample in metric.samples
    }
    expressions = re.findall(r"^ +expr: (.*)$", ALERTS, re.M)
    assert len(expressions) == ALERTS.count("- alert: ") >= 5
    for expression in expressions:
        read = re.findall(r"quorumlog_\w+", expression)
        grouped = {label for by in re.findall(r"by \((.*?)\)", expression) for label in by.split(", ")}
        assert read and all(grouped - {"job", "instance"} <= labels[name] for name in read), expression
    documented = set(re.findall(r"quorumlog_(?:transactions|participants|workflows)_\w+", PAGE))
    families = {re.sub("_(bucket|count|sum|created)$", "", name) for name in labels}
    assert documented == families
